//! A failover or a restart loses no lock, with a plain URL and stock servers.

use std::time::Duration;

use distlock::{LockError, LockManager, StoreErrorKind};
use test_support::RedisServer;

use crate::long_timeouts;

mod denied_commands;
mod maintenance;
mod missing_replicas;
mod other_servers;
mod postgres;
mod restarts;
mod voters;
mod writes;

const SOON: Duration = Duration::from_secs(30);
/// A TTL whose first renewal is not due during a test.
const HOUR: Duration = Duration::from_secs(3600);

/// Returns a primary and its replica, which has acknowledged a write.
async fn replicated() -> (RedisServer, RedisServer) {
    let primary = RedisServer::start();
    let replica = primary.start_replica_at(primary.port()).await;
    (primary, replica)
}

async fn connect(url: impl AsRef<str>) -> LockManager {
    long_timeouts::connect(url).await.unwrap()
}

/// Returns a manager that waits 5 s for its replicas, which is the default, although its other timeouts are longer.
async fn connect_with_default_wait(url: &str) -> LockManager {
    long_timeouts::builder().url(url).response_timeout(Duration::from_secs(5)).connect().await.unwrap()
}

async fn works(locks: &LockManager, key: &str) {
    locks.lock(key).acquire().await.unwrap().release().await.unwrap();
}

#[track_caller]
fn assert_fails(error: &LockError, kind: StoreErrorKind, text: &str) {
    let is_kind = matches!(error, LockError::Store { source, .. } if source.kind() == kind);
    assert!(is_kind && error.to_string().contains(text), "{error:?}");
}
