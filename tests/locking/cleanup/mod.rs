//! However a locked call ends, its key is free on the server soon after, long before its ttl.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    task::Poll,
    time::Duration,
};

use distlock::LockManager;
use test_support::{RedisServer, eventually};

use crate::long_timeouts;

mod acquires_in_doubt;
mod awaited_releases;
mod drain;
mod dropped_futures;
mod endings;
mod failed_releases;
mod faulty_stores;
mod idle_runtimes;
mod late_acquires;
mod late_grants;
mod managers;
mod observed;
mod panics;
mod releases;
mod retry_loops;
mod runtimes;
mod shutdowns;
mod slow_releases;
mod stalled_runtimes;
mod subscribers;
mod unawaited_releases;

/// Longer than any of these tests takes: a key that is gone was released.
const TTL: Duration = Duration::from_secs(600);
/// The limit for a single step. It is shorter than the 10 s after which a leftover wait queue expires.
const SOON: Duration = Duration::from_secs(5);

async fn manager(url: String) -> LockManager {
    long_timeouts::builder().url(&url).ttl(TTL).connect().await.unwrap()
}

async fn is_freed(server: &RedisServer) {
    eventually(SOON, || async { server.keys().await.is_empty() }).await;
}

async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
    poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await
}
