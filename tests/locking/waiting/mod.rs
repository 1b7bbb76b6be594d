//! Waiting is bounded, cheap and in the order of arrival; a release hands the key to the next waiter, in
//! whatever process it is.

use std::{
    future::Future,
    time::{Duration, Instant},
};

use distlock::{LockGuard, LockManager, LockRequest};
use test_support::{RedisServer, eventually, in_time};
use tokio::task::{JoinError, JoinHandle};

use crate::long_timeouts;

mod aof;
mod at_least;
mod bounds;
mod broken_connections;
mod broken_locks;
mod completed_work;
mod cost;
mod fenced_hand_over;
mod foreign_libraries;
mod free_permits;
mod hand_over;
mod in_memory;
mod in_memory_crowds;
mod lapsed_keys;
mod large_semaphores;
mod local_hand_over;
mod notifications;
mod order;
mod outages;
mod passed_over;
mod permit_set;
mod permits;
mod queue_requests;
mod queueing_store;
mod recent_contention;
mod redis_requests;
mod repeated_requests;
mod retries;
mod round_trips;
mod script;
mod several_keys;
mod several_runtimes;
mod silent_waiters;
mod slow_requests;
mod stale_entries;
mod successors;
mod third_parties;
mod unfair;

const SECOND: Duration = Duration::from_secs(1);
/// The limit for a single step. It is shorter than the 10 s after which a leftover wait queue expires.
const SOON: Duration = Duration::from_secs(5);
/// The limit for the work of a crowd, or for a step that takes seconds by design.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Separates waiters whose order a test checks. The server calculates an arrival from the waiter's latest request, so
/// the order is only defined for arrivals that are further apart than that request's latency.
const LATER: Duration = Duration::from_millis(500);

async fn manager(url: String) -> LockManager {
    long_timeouts::connect(&url).await.unwrap()
}

/// Returns how many waiters of the key `k` are in the server's wait queue.
async fn queue_length(server: &RedisServer) -> usize {
    server.waiters_of("lock:k").await
}

async fn queue_has(server: &RedisServer, length: usize) {
    eventually(SOON, || async { queue_length(server).await == length }).await;
}

/// Returns how often a waiter may have asked by itself since then. Its pauses last 1.2 s, less up to 15 %.
fn own_questions(since: Instant) -> u64 {
    since.elapsed().as_secs() + 1
}

/// Starts a task that waits for a key.
fn wait_for(request: LockRequest) -> JoinHandle<LockGuard> {
    let acquire = request.wait_forever().acquire();
    tokio::spawn(async { acquire.await.expect("it waits forever") })
}

/// Starts a task that waits for the key `k`, and waits until the task is in the server's wait queue, which
/// then has that length.
async fn wait_in_queue(server: &RedisServer, locks: &LockManager, length: usize) -> JoinHandle<LockGuard> {
    let waiter = wait_for(locks.lock("k"));
    queue_has(server, length).await;
    waiter
}

/// Returns what a task returns soon.
async fn gets<T>(waiter: impl Future<Output = Result<T, JoinError>>) -> T {
    in_time(SOON, waiter).await.unwrap()
}
