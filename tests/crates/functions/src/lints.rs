//! Functions of projects that turn on lints which Clippy has in no group.
#![deny(clippy::implicit_return, clippy::shadow_reuse, clippy::shadow_same, clippy::shadow_unrelated)]
#![allow(clippy::needless_return, reason = "it contradicts `implicit_return`")]

use std::{future::Future, pin::Pin, time::Duration};

use distlock::{LockError, distributed_lock};

/// Has every kind of setting.
#[distributed_lock(
    key = "lints:{first}:{second:?}",
    ttl = "10s",
    wait = wait,
    renew = true,
    fenced,
    guard = lock,
    on_busy = |_| return Ok(0),
)]
pub async fn settings(first: u64, mut second: Vec<u8>, wait: Duration) -> Result<usize, LockError> {
    tokio::task::yield_now().await;
    second.push(1);
    return Ok(lock.key().len() + second.len());
}

/// Returns no errors.
#[distributed_lock(key = "lints", on_busy = skip, on_error = log)]
pub async fn logged(_first: u64) {
    tokio::task::yield_now().await;
}

/// Has two locks.
#[distributed_lock(key = "lints:{first}", guard = outer)]
#[distributed_lock(key = "lints:{second}", guard = inner)]
pub async fn two(first: u64, second: u64) -> Result<bool, LockError> {
    tokio::task::yield_now().await;
    return Ok(outer.is_held() && inner.is_held());
}

/// Returns a future.
#[forbid(clippy::implicit_return)]
#[distributed_lock(key = "lints:{first}", on_error = |error| return Err(error.to_string()))]
pub fn boxed(first: u64) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send>> {
    return Box::pin(async move {
        tokio::task::yield_now().await;
        return Ok(first);
    });
}

/// Responds to lock errors.
#[distributed_lock(key = "lints:{first}", respond, once = "1h", on_done = |_| return "done", detach = false)]
pub async fn responding(first: u64) -> impl axum::response::IntoResponse {
    tokio::task::yield_now().await;
    return "saved";
}
