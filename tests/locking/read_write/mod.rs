//! Read-write locks: calls with `shared` hold a key together, and any other call holds it alone.
//!
//! Behaviour that all stores share uses the fixture of `tests/locking/every_store`.

use std::time::Duration;

use distlock::{LockGuard, LockManager, LockRequest};
use test_support::{eventually, in_time};
use tokio::task::JoinHandle;

mod backlog;
mod client;
mod coarse_clock;
mod deployments;
mod exclusion;
mod fairness;
mod leases;
mod polling;
mod postgres_checks;
mod redis_rules;
mod redis_scripts;
mod redis_traffic;
mod rejections;

/// The limit for anything that should happen promptly.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The default TTL. It never elapses during a test, and causes no automatic renewal.
const LONG: Duration = Duration::from_secs(600);

/// The key of most tests.
const KEY: &str = "catalog";

/// The name of [`KEY`] on a Redis server.
const REDIS_KEY: &str = "lock:catalog";

async fn connect(url: String) -> LockManager {
    let builder = LockManager::builder().url(url).ttl(LONG);
    builder.connect_timeout(TIMEOUT).response_timeout(TIMEOUT * 3).connect().await.unwrap()
}

fn reader(locks: &LockManager) -> LockRequest {
    locks.lock(KEY).shared()
}

fn writer(locks: &LockManager) -> LockRequest {
    locks.lock(KEY)
}

async fn read(locks: &LockManager) -> LockGuard {
    reader(locks).acquire().await.unwrap()
}

async fn write(locks: &LockManager) -> LockGuard {
    writer(locks).acquire().await.unwrap()
}

async fn is_busy(request: LockRequest) -> bool {
    request.acquire_or_none().await.unwrap().is_none()
}

/// Starts a task that waits for a lock.
fn wait_for(request: LockRequest) -> JoinHandle<LockGuard> {
    let acquire = request.wait_forever().acquire();
    tokio::spawn(async { acquire.await.unwrap() })
}

async fn granted(waiter: JoinHandle<LockGuard>) -> LockGuard {
    in_time(TIMEOUT, waiter).await.unwrap()
}

/// Returns the number of readers that the store reports.
async fn reader_count(locks: &LockManager) -> u64 {
    locks.inspect(KEY).await.unwrap().and_then(|holder| holder.readers).unwrap_or(0)
}

/// Waits until the store's queue for the held key has `count` entries. A manager has one entry for its waiting
/// readers, and one for its waiting writers.
async fn await_waiters(locks: &LockManager, count: u64) {
    let waiters = async || locks.inspect(KEY).await.unwrap().expect("the key is held").waiters.unwrap_or(0);
    eventually(TIMEOUT, async || waiters().await == count).await;
}

/// Passes the key from two readers to a waiting writer and on to a waiting reader, and leaves it free.
async fn assert_readers_and_writers_take_turns(one: &LockManager, two: &LockManager) {
    let (first, second) = (read(one).await, read(two).await);
    first.renew().await.unwrap();
    assert_eq!(reader_count(one).await, 2);
    assert!(is_busy(writer(two)).await);

    let waiting_writer = wait_for(writer(two));
    await_waiters(one, 1).await;
    assert!(is_busy(reader(one)).await, "a reader overtook the waiting writer");
    let late_reader = wait_for(reader(one));
    await_waiters(one, 2).await;

    first.release().await.unwrap();
    assert_eq!(reader_count(one).await, 1);
    assert!(!waiting_writer.is_finished());
    second.release().await.unwrap();
    let writing = granted(waiting_writer).await;
    assert!(is_busy(reader(two)).await);
    assert!(!late_reader.is_finished());

    writing.release().await.unwrap();
    let reading = granted(late_reader).await;
    read(two).await.release().await.unwrap();
    reading.release().await.unwrap();
    assert_eq!(one.inspect(KEY).await.unwrap(), None);
}
