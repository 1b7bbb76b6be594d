//! A lost lease ends its body, or is reported to it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use distlock::{LockError, LockManager, LostReason, OnLost, distributed_lock};
use test_support::{RedisServer, eventually, in_time};

use super::{A_DAY, SOON, lost};
use crate::long_timeouts;

/// Sets its flag when it is dropped.
struct Dropped(Arc<AtomicBool>);

impl Drop for Dropped {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[distributed_lock(key = "job", ttl = "2s", locks = locks)]
async fn endless(locks: &LockManager, _dropped: Dropped) -> Result<(), LockError> {
    std::future::pending().await
}

#[distributed_lock(key = "job", ttl = "2s", on_lost = finish, guard = lock, locks = locks)]
async fn finishes(locks: &LockManager) -> Result<LostReason, LockError> {
    Ok(lock.lost().await)
}

#[tokio::test]
async fn a_deleted_key_stops_the_body() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let dropped = Arc::new(AtomicBool::new(false));
    let call = endless(&locks, Dropped(Arc::clone(&dropped)));
    let delete = async {
        eventually(SOON, || async { server.has("lock:job").await }).await;
        server.command::<u8>(&["DEL", "lock:job"]).await;
    };
    let (reason, ()) = tokio::join!(lost(SOON, call), delete);
    assert_eq!(reason, LostReason::NotOwner);
    assert!(dropped.load(Ordering::SeqCst), "the body was dropped before the call returned");
    assert!(!server.has("lock:job").await, "a renewal never creates the key");
}

#[tokio::test]
async fn a_key_with_another_owner_stops_the_body_and_is_left_alone() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let call = endless(&locks, Dropped(Arc::default()));
    let overwrite = async {
        eventually(SOON, || async { server.has("lock:job").await }).await;
        server.command::<()>(&["SET", "lock:job", "another owner"]).await;
    };
    let (reason, ()) = tokio::join!(lost(SOON, call), overwrite);
    assert_eq!(reason, LostReason::NotOwner);
    assert_eq!(server.command::<String>(&["GET", "lock:job"]).await, "another owner");
    assert_eq!(server.command::<i64>(&["PTTL", "lock:job"]).await, -1);
}

#[tokio::test]
async fn a_release_tells_that_the_key_was_anothers() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    for value in [None, Some("another owner")] {
        let guard = locks.lock("job").acquire().await.unwrap();
        server.command::<u8>(&["DEL", "lock:job"]).await;
        if let Some(value) = value {
            server.command::<()>(&["SET", "lock:job", value]).await;
        }
        let released = guard.release().await;
        assert!(
            matches!(released, Err(LockError::Lost { reason: LostReason::NotOwner, .. })),
            "{released:?}"
        );
        assert_eq!(server.command::<Option<String>>(&["GET", "lock:job"]).await.as_deref(), value);
    }
}

#[tokio::test]
async fn on_lost_finish_tells_the_body_of_the_loss() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let delete = async {
        eventually(SOON, || async { server.has("lock:job").await }).await;
        server.command::<u8>(&["DEL", "lock:job"]).await;
    };
    let (result, ()) = tokio::join!(in_time(SOON, finishes(&locks)), delete);
    assert_eq!(result.unwrap(), LostReason::NotOwner);
}

#[tokio::test]
async fn a_body_ends_within_its_validity_if_the_server_stops_answering() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let pause = async {
        eventually(SOON, || async { server.has("lock:job").await }).await;
        server.pause();
    };
    let (reason, ()) =
        tokio::join!(lost(Duration::from_secs(5), endless(&locks, Dropped(Arc::default()))), pause);
    assert_eq!(reason, LostReason::Expired);
    server.resume();
    eventually(SOON, || async { !server.has("lock:job").await }).await;
}

#[tokio::test]
async fn a_body_that_blocks_its_thread_past_the_lease_is_reported_as_lost() {
    let locks = LockManager::in_memory();
    let body = locks.lock("job").ttl(Duration::from_secs(1)).run(async {
        std::thread::sleep(Duration::from_secs(1));
    });
    assert_eq!(lost(A_DAY, body).await, LostReason::Expired);
}

#[tokio::test(start_paused = true)]
async fn on_lost_finish_returns_the_value_of_a_body_that_outlasts_its_lease() {
    let locks = LockManager::in_memory();
    let request = locks.lock("job").ttl(Duration::from_secs(1)).renew(false).on_lost(OnLost::Finish);
    let value = request.run(async {
        tokio::time::sleep(Duration::from_secs(60)).await;
        7
    });
    assert_eq!(value.await.unwrap(), 7);
}
