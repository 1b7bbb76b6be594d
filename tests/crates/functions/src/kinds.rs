//! `once`, `replay`, `keys` and `permits` on functions of each shape, and with all that goes with them.
#![deny(clippy::shadow_reuse, clippy::shadow_same, clippy::shadow_unrelated)]

use axum::{http::StatusCode, response::IntoResponse};
use distlock::{LockError, distributed_lock};
use futures_util::future::BoxFuture;
use tokio::task::yield_now;

type Answer<T> = Result<T, LockError>;

/// The signature does not show that the body returns a `Result`.
#[distributed_lock(key = "hook", once = "1d", fenced, on_error = |_| Err(StatusCode::CONFLICT))]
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
    #[distributed_lock(key = "charge", once = "1d", replay = "{card:?}")]
    #[distributed_lock(key = "bank", permits = 2, fenced = false)]
    async fn charge(&self, card: String, attempt: u32) -> anyhow::Result<u32> {
        anyhow::ensure!(attempt > 1, "no answer for {card}");
        Ok(attempt)
    }
}

/// The future does not borrow what its result is bound to.
#[distributed_lock(key = "quote", once = "1d", replay = "{currency}", max_replay_bytes = 1 << 20, on_busy = skip)]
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
