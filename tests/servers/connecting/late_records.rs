//! Late completion records on servers that restrict commands.

use std::time::Duration;

use distlock::{
    LockError,
    store::{Key, OwnerToken, Store},
};
use test_support::{RedisServer, in_time};

use super::{SOON, acl::add_user_of_the_manual};
use crate::long_timeouts;

const HOUR: Duration = Duration::from_secs(3600);

/// Checks that work is recorded although its key has passed to another holder, and that a resent record is recognised.
pub(super) async fn late_records_work(url: &str, server: &RedisServer) {
    let worker = long_timeouts::connect(url).await.unwrap();
    let other = long_timeouts::connect(url).await.unwrap();
    let guard = worker.lock("late").ttl(HOUR).once(HOUR).acquire_once().await.unwrap();
    server.expire("lock:late").await;
    let holder = other.lock("late").acquire().await.unwrap();
    guard.complete().await.unwrap_err();
    in_time(SOON, worker.drain(HOUR)).await;
    holder.release().await.unwrap();
    let retry = other.lock("late").once(HOUR).acquire_once().await;
    assert!(matches!(retry, Err(LockError::AlreadyDone { .. })), "{retry:?}");

    let (store, key) = (long_timeouts::open(url).unwrap(), Key::new("lock", "resent").unwrap());
    let (first, second) = (OwnerToken::random(), OwnerToken::random());
    for (owner, result) in [(first, "first"), (first, "first"), (second, "second")] {
        assert_eq!(store.mark_done_late(&key, &owner, HOUR, HOUR, result).await.unwrap(), owner == first);
        let done = store.done(&key).await.unwrap().unwrap();
        assert!(done.result == "first" && done.holder.remaining > Some(HOUR / 2), "{done:?}");
    }
}

#[tokio::test]
async fn the_smallest_acl_allows_late_records() {
    let server = RedisServer::start();
    add_user_of_the_manual(&server).await;
    late_records_work(&format!("redis://locks:secret@127.0.0.1:{}/", server.port()), &server).await;
}
