//! What users can observe, tested on every store.
//!
//! Each test is a function that takes a [`Fixture`](fixture::Fixture), and [`on_every_store`] runs it once per
//! store. To add a store, give the fixture a constructor, and add the constructor's name to the macro's list.

use std::time::Duration;

use distlock::LockManager;
use test_support::eventually;

/// Generates the tests `name::memory`, `name::redis` and so on for the function `name`.
macro_rules! on_every_store {
    ($test:ident) => {
        on_every_store!(@servers_and [memory] $test);
    };
    ($test:ident, except memory) => {
        on_every_store!(@servers_and [] $test);
    };
    (@servers_and [$($other:ident)?] $test:ident) => {
        mod $test {
            on_every_store!(@each #[tokio::test] [$($other)? file redis postgres pgbouncer] $test);
            // As in production. Only this combination batches commands, and drives the connection on another thread.
            on_every_store!(@each #[tokio::test(flavor = "multi_thread", worker_threads = 2)] [remote_redis] $test);
        }
    };
    (@each #[$runtime:meta] [$($store:ident)+] $test:ident) => {$(
        #[$runtime]
        async fn $store() {
            let test = Box::pin(super::$test(crate::every_store::fixture::Fixture::$store()));
            test_support::in_time(crate::every_store::TIMEOUT * 6, test).await;
        }
    )+};
}

mod blocking;
mod cancellation;
mod dropped_guards;
mod events;
pub(crate) mod fixture;
mod hot_key;
mod jobs;
mod kinds;
mod large_semaphores;
mod lock_delay;
mod many_keys;
mod nesting;
mod once;
mod operations;
mod outages;
mod records_and_holders;
mod renewal;
mod stopped_payments;
mod trait_example;
mod unfinished_work;
mod waiting;

/// The limit for anything that should happen promptly.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A duration that never elapses during a test. It is also the default TTL, so no test passes because a lease
/// has expired.
const LONG: Duration = Duration::from_secs(600);

/// The TTL for tests that wait for a renewal or an expiry.
const SHORT_TTL: Duration = Duration::from_secs(3);

/// Waits until the store's queue for a held key has `count` entries. Each waiting manager has one entry.
async fn await_waiters(locks: &LockManager, key: &str, count: u64) {
    let waiters = async || locks.inspect(key).await.unwrap().expect("the key is held").waiters.unwrap_or(0);
    eventually(TIMEOUT, async || waiters().await == count).await;
}

/// Separates two waiters whose order a test checks. A store calculates an arrival from the waiter's latest request, so the
/// order is only defined for arrivals that are further apart than that request's latency.
async fn between_arrivals() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Returns the label of the key's holder, or `None` if the key is free.
async fn holder_of(locks: &LockManager, key: &str) -> Option<String> {
    locks.inspect(key).await.unwrap().map(|holder| holder.label.expect("a label"))
}
