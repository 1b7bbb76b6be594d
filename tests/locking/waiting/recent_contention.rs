//! An acquire also reads the key's holder under contention, and for a short while afterwards.

use distlock::{LockError, LockManager};
use test_support::{RedisServer, eventually};

use super::{TIMEOUT, manager};

/// Acquires a free key, and returns whether the call has also read the holder.
async fn reads_holder(server: &RedisServer, locks: &LockManager, key: &str) -> bool {
    let before = server.calls(&["pttl"]).await;
    let guard = locks.lock(key).acquire().await.unwrap();
    let after = server.calls(&["pttl"]).await;
    guard.release().await.unwrap();
    after > before
}

#[tokio::test]
async fn calls_for_free_keys_soon_stop_reading_the_holder_except_for_the_contended_key() {
    let server = RedisServer::start();
    let (locks, rival) = (manager(server.url()).await, manager(server.url()).await);
    // A key only counts as contended for 5 s, so a busy host can need another round.
    eventually(TIMEOUT, async || {
        let key = uuid::Uuid::new_v4().to_string();
        let held = rival.lock(&key).acquire().await.unwrap();
        let error = locks.lock(&key).acquire().await.unwrap_err();
        assert!(matches!(error, LockError::Busy { .. }), "{error}");
        held.release().await.unwrap();
        let mut calls = 0;
        while reads_holder(&server, &locks, &format!("{key}:{calls}")).await {
            calls += 1;
            assert!(calls < 20, "calls for free keys still read the holder");
        }
        reads_holder(&server, &locks, &key).await
    })
    .await;
}
