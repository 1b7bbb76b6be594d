//! `once`, `replay`, `keys` and `permits` on functions of each shape, and with all that goes with them.
#![deny(clippy::shadow_reuse, clippy::shadow_same, clippy::shadow_unrelated)]

use std::{sync::Arc, time::Duration};

use axum::{http::StatusCode, response::IntoResponse};
use distlock::{LockError, distributed_lock};
use futures_util::future::BoxFuture;
use tokio::{task::yield_now, time::sleep};

type Answer<T> = Result<T, LockError>;

/// The signature does not show that the body returns a `Result`.
#[distributed_lock(key = "hook", once = "1d", fenced, on_error = |_| Err(StatusCode::CONFLICT), detach = false)]
pub async fn hook(fails: bool) -> impl IntoResponse {
    yield_now().await;
    if fails { Err(StatusCode::BAD_GATEWAY) } else { Ok(StatusCode::OK) }
}

/// Charges cards.
#[async_trait::async_trait]
pub trait Payments {
    /// Returns the number of the attempt that has charged.
    async fn charge(&self, card: String, attempt: u32) -> anyhow::Result<u32>;
}

/// A provider of payments.
#[derive(Debug)]
pub struct Bank;

#[async_trait::async_trait]
impl Payments for Bank {
    #[distributed_lock(key = "charge", once = "1d", replay = "{card:?}", detach = false)]
    #[distributed_lock(key = "bank", permits = 2, fenced = false)]
    async fn charge(&self, card: String, attempt: u32) -> anyhow::Result<u32> {
        anyhow::ensure!(attempt > 1, "no answer for {card}");
        Ok(attempt)
    }
}

/// Ships orders.
#[async_trait::async_trait]
pub trait Shipping {
    /// Returns the parcel's label, or `None` if the order was already shipped.
    async fn ship(self: Arc<Self>, (order, parcels): (u64, u8)) -> Answer<Option<String>>;
}

/// A carrier.
#[derive(Debug)]
pub struct Carrier(pub String);

#[async_trait::async_trait]
impl Shipping for Carrier {
    #[distributed_lock(
        key = "ship:{self.0}:{order}",
        once = "1d",
        detach,
        done_if = |label| label.is_ok() && parcels > 0,
        on_done = skip,
        guard = lock
    )]
    async fn ship(self: Arc<Self>, (order, parcels): (u64, u8)) -> Answer<Option<String>> {
        sleep(Duration::from_secs(2)).await;
        Ok(Some(format!("{parcels} of {order} by {} under {}", self.0, lock.key())))
    }
}

/// A detached function that returns a future, under a second lock.
#[distributed_lock(key = "refund:{order}", once = "1d", done_if = |_| true, detach, on_error = log)]
#[distributed_lock(key = "bank", on_busy = skip, on_error = log)]
pub fn refund(order: u64) -> BoxFuture<'static, Option<u64>> {
    Box::pin(async move { Some(order) })
}

/// The future does not borrow what its result is bound to.
#[distributed_lock(key = "quote", once = "1d", done_if = Result::is_ok, replay = "{currency}", max_replay_bytes = 1 << 20, on_busy = skip, detach = false)]
pub fn quote(currency: &str, attempt: u32) -> BoxFuture<'static, Answer<Option<u32>>> {
    Box::pin(async move { Ok(Some(attempt)) })
}

/// Returns how many keys have a fencing token.
#[distributed_lock(
    keys = ["account:{from}", format!("account:{to}")],
    fenced,
    at_least = "1ms",
    renew = false,
    on_lost = finish,
    release = "background",
    guard = lock
)]
pub async fn transfer(from: u64, to: u64) -> Answer<usize> {
    Ok(lock.keys().filter_map(|key| lock.fencing_token_of(key)).count())
}

/// Returns its permit.
#[distributed_lock(
    key = "provider",
    permits = limit,
    at_least = "1s",
    renew = false,
    on_lost = finish,
    release = "background",
    guard = lock
)]
pub async fn ask(limit: usize) -> Answer<usize> {
    Ok(lock.permit())
}

/// Functions whose signatures do not show the future's output, and whose bodies leave the `Ok` type open.
pub mod hidden_output {
    use distlock::{LockError, distributed_lock};

    /// An alias without a type argument.
    pub type BoxFuture<'a> = futures_util::future::BoxFuture<'a, Result<u8, LockError>>;

    /// Only the alias gives the type inside `Ok`.
    #[distributed_lock(key = "alias", once = "1d", detach = false)]
    pub fn parse(text: &str) -> BoxFuture<'_> {
        Box::pin(async move { Ok(text.parse().unwrap_or_default()) })
    }

    /// The same, under a second lock.
    #[distributed_lock(key = "outer", once = "1d", detach = false)]
    #[distributed_lock(key = "inner", once = "1d")]
    pub fn parse_stacked(text: &str) -> BoxFuture<'_> {
        Box::pin(async move { Ok(text.parse().unwrap_or_default()) })
    }

    /// Only the handler gives the type inside `Ok`.
    #[distributed_lock(key = "opaque", once = "1d", on_error = |_| Ok(0_u8), detach = false)]
    pub fn fail(reason: String) -> impl Future {
        async move { Err(reason) }
    }

    /// Only the outer attribute's handler gives the type inside `Ok`.
    ///
    /// # Errors
    /// Always returns `error`.
    #[distributed_lock(key = "outer", on_error = Err::<u8, LockError>, detach = false)]
    #[distributed_lock(key = "inner", once = "1d", on_error = Err)]
    pub async fn fail_stacked(error: LockError) -> Result<impl std::fmt::Debug, LockError> {
        Err(error)
    }
}
