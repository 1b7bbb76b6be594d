//! A store that fails for a while is asked again, and given up in the end.

use distlock::{LockError, LostReason, StoreErrorKind};
use tokio::time::{Instant, sleep};

use super::{
    observed::UNAVAILABLE,
    panics::{SECOND, is_free, manager},
};
use crate::staged_store::{Fate, Request};

const NO_RESPONSE: Fate = Fate::FailsAtOnce(StoreErrorKind::TimedOut);

#[tokio::test(start_paused = true)]
async fn at_least_is_counted_from_the_grant_even_if_the_release_is_tried_again() {
    let (store, locks) = manager();
    let start = Instant::now();
    let guard = locks.lock("k").ttl(SECOND * 60).at_least(SECOND * 10).acquire().await.unwrap();
    store.always(Request::Release, UNAVAILABLE);
    drop(guard);
    sleep(SECOND * 8).await;
    store.recover();
    is_free(&locks, SECOND * 60).await;
    let free_after = start.elapsed();
    assert!((SECOND * 10..SECOND * 11).contains(&free_after), "{free_after:?}");
}

#[tokio::test(start_paused = true)]
async fn a_store_that_is_unavailable_for_a_whole_lease_ends_it_as_expired() {
    let (store, locks) = manager();
    let guard = locks.lock("k").acquire().await.unwrap();
    store.always(Request::Renew, UNAVAILABLE);
    assert_eq!(guard.lost().await, LostReason::Expired);
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_gave_up_in_an_outage_is_not_counted_as_a_lease_that_was_not_released() {
    let (store, locks) = manager();
    store.always(Request::Acquire, NO_RESPONSE);
    store.always(Request::Release, NO_RESPONSE);
    let error = locks.lock("k").wait(SECOND / 2).acquire().await.unwrap_err();
    assert!(matches!(error, LockError::Store { .. }), "{error}");
    sleep(SECOND * 20).await;
    assert_eq!(locks.failed_releases(), 0, "no lease was granted");
    store.recover();
    let guard = locks.lock("k").acquire().await.unwrap();
    store.always(Request::Release, NO_RESPONSE);
    drop(guard);
    sleep(SECOND * 20).await;
    assert_eq!(locks.failed_releases(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_release_that_failed_hands_its_lease_to_no_task_of_the_process() {
    let (store, locks) = manager();
    let ttl = SECOND * 30;
    let guard = locks.lock("k").ttl(ttl).acquire().await.unwrap();
    let late =
        Fate::ArrivesLate { error: StoreErrorKind::TimedOut, fails_after: SECOND, arrives_after: SECOND * 2 };
    store.always(Request::Release, late);
    let waiter = tokio::spawn({
        let locks = locks.clone();
        async move {
            sleep(SECOND / 2).await;
            locks.lock("k").ttl(ttl).fair(false).wait(SECOND * 20).acquire().await
        }
    });
    guard.release().await.unwrap_err();
    store.recover();
    let second = waiter.await.unwrap().unwrap();
    // By now the late release has reached the store.
    sleep(SECOND * 2).await;
    second.renew().await.expect("the waiter has a lease of its own");
    second.release().await.unwrap();
}

/// As on a cluster with a shard that is down.
#[tokio::test(start_paused = true)]
async fn releases_that_fail_for_long_hold_up_no_other() {
    let (store, locks) = manager();
    let mut held = Vec::new();
    for number in 0..40 {
        held.push(locks.lock(format!("down:{number}")).ttl(SECOND * 600).acquire().await.unwrap());
    }
    held.push(locks.lock("k").ttl(SECOND * 600).acquire().await.unwrap());
    store.always(Request::Release, UNAVAILABLE);
    drop(held);
    sleep(SECOND / 100).await;
    store.recover();
    store.whenever(Request::Release, |sent| sent.name().starts_with("down"), UNAVAILABLE);
    is_free(&locks, SECOND * 5).await;
}

/// An acquire that was sent twice is in doubt, and so is the key after its release. But nothing is known to
/// be left there.
#[tokio::test(start_paused = true)]
async fn a_shutdown_does_not_wait_for_an_acquire_in_doubt() {
    let (store, locks) = manager();
    store.plan(Request::Acquire, [Fate::FailsAtOnce(StoreErrorKind::Disconnected)]);
    let guard = locks.lock("k").ttl(SECOND * 60).acquire().await.unwrap();
    guard.release().await.unwrap();
    sleep(SECOND * 5).await;
    store.take_sent();
    let start = Instant::now();
    locks.shutdown().await;
    assert!(start.elapsed() < SECOND * 3, "{:?}", start.elapsed());
    // So it would not wait for a store that is down either.
    let sent = store.take_sent();
    assert!(sent.is_empty(), "{sent:?}");
}
