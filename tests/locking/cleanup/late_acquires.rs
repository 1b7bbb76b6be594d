//! An acquire that got no response can reach the store after its owner's release, so that release is repeated.

use std::time::Duration;

use distlock::{LockManager, LockRequest, Release};
use futures_util::FutureExt;
use test_support::in_time;
use tokio::time::sleep;

use super::{SOON, TTL};
use crate::staged_store::{Fate, Request, StagedStore};

const MOMENT: Duration = Duration::from_millis(10);

fn request(locks: &LockManager) -> LockRequest {
    locks.lock("k").ttl(TTL).wait_forever()
}

/// Returns a store whose first acquire times out, and its manager.
fn with_a_late_acquire() -> (StagedStore, LockManager) {
    let store = StagedStore::new();
    store.plan(Request::Acquire, [Fate::TimesOut]);
    let locks = store.manager();
    (store, locks)
}

async fn assert_late_acquire_is_released(store: &StagedStore) {
    sleep(Duration::from_secs(1)).await;
    assert!(store.is_free("k").await);
    store.deliver();
    assert!(!store.is_free("k").await);
    sleep(SOON).await;
    assert!(store.is_free("k").await, "the late acquire keeps the key");
}

#[tokio::test(start_paused = true)]
async fn a_late_acquire_is_released_after_a_background_release() {
    let (store, locks) = with_a_late_acquire();
    store.plan(Request::Release, [Fate::Prompt]);
    request(&locks).release(Release::Background).run(async {}).await.unwrap();
    assert_late_acquire_is_released(&store).await;
}

#[tokio::test(start_paused = true)]
async fn a_late_acquire_is_released_after_its_manager_was_dropped() {
    let (store, locks) = with_a_late_acquire();
    request(&locks).run(async {}).await.unwrap();
    drop(locks);
    assert_late_acquire_is_released(&store).await;
}

#[tokio::test(start_paused = true)]
async fn a_late_acquire_is_released_after_an_unfair_waiter_has_had_the_key() {
    let (store, locks) = with_a_late_acquire();
    let held = request(&locks).acquire().await.unwrap();
    let waiter = tokio::spawn(request(&locks).fair(false).run(async {}));
    sleep(MOMENT).await;
    held.release().await.unwrap();
    waiter.await.unwrap().unwrap();
    assert_late_acquire_is_released(&store).await;
}

#[tokio::test(start_paused = true)]
async fn a_later_call_only_waits_for_the_first_of_the_repeated_releases() {
    for is_sent in [false, true] {
        let (store, locks) = with_a_late_acquire();
        store.plan(Request::Release, [Fate::Prompt]);
        let held = request(&locks).acquire().await.unwrap();
        if is_sent {
            assert!(held.release().now_or_never().is_none());
        } else {
            drop(held);
        }
        in_time(MOMENT, locks.lock("k").run(async {})).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_the_repeated_releases_and_does_not_wait_for_them() {
    let (store, locks) = with_a_late_acquire();
    locks.lock("k").acquire().await.unwrap_err();
    sleep(SOON * 2).await;
    in_time(MOMENT, locks.shutdown()).await;
    sleep(SOON).await;
    let releases = store.senders(Request::Release, "k").len();
    sleep(TTL).await;
    assert_eq!(store.senders(Request::Release, "k").len(), releases);
}
