//! The first request of a `once` call may have been granted although it has failed, so the call keeps its owner.

use std::time::Duration;

use distlock::{LockError, LockManager, LockRequest};
use tokio::time::{sleep, timeout};

use super::distant_store::{
    HUNG, LOST_REPLY, ROUND_TRIP, UNAVAILABLE, acquires, distant_store, with_first_acquire,
};
use crate::{staged_store::Request, waiting::SECOND};

fn once(locks: &LockManager) -> LockRequest {
    locks.lock("k").once(600 * SECOND).wait(20 * SECOND)
}

#[tokio::test(start_paused = true)]
async fn the_retry_has_the_same_owner_and_the_work_is_recorded() {
    let store = with_first_acquire(LOST_REPLY);
    let locks = store.manager();
    once(&locks).acquire_once().await.unwrap().complete().await.unwrap();
    let owners = acquires(&store, "k");
    assert!(owners.len() == 2 && owners[0] == owners[1], "{owners:?}");
    assert!(matches!(once(&locks).acquire_once().await, Err(LockError::AlreadyDone { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_store_without_reuse_owner_gets_a_new_owner() {
    let mut store = with_first_acquire(LOST_REPLY);
    store.capabilities.reuse_owner = false;
    let guard = once(&store.manager()).acquire_once().await.unwrap();
    let owners = acquires(&store, "k");
    assert!(!owners[1..].contains(&owners[0]), "{owners:?}");
    // The first owner's release is repeated meanwhile.
    sleep(120 * SECOND).await;
    guard.complete().await.unwrap();
}

/// The call is cancelled in its first request, its backoff, a retry that fails, one that succeeds, the renewal of that
/// grant, and the check of the record.
#[tokio::test(start_paused = true)]
async fn the_owner_is_released_whenever_its_call_is_cancelled() {
    for cancel_after in (1..).map(Duration::from_millis) {
        let store = distant_store();
        store.whenever(Request::Acquire, |sent| sent.earlier < 2, LOST_REPLY);
        if timeout(cancel_after, once(&store.manager()).acquire_once()).await.is_ok() {
            assert!(cancel_after >= 4 * ROUND_TRIP, "{cancel_after:?}");
            return;
        }
        sleep(SECOND).await;
        assert_eq!(store.rival().inspect("k").await.unwrap(), None, "cancelled after {cancel_after:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_owner_is_released_if_its_call_is_cancelled_while_it_waits_for_a_permit() {
    let store = distant_store();
    store.whenever(Request::Acquire, |sent| sent.name() != "k", HUNG);
    store.whenever(Request::Acquire, |sent| sent.earlier == 0, LOST_REPLY);
    let locks = store.manager();
    for number in 0..5000 {
        tokio::spawn(locks.lock(format!("hung:{number}")).wait_forever().acquire());
    }
    sleep(2 * ROUND_TRIP).await;
    timeout(SECOND, once(&locks).acquire_once()).await.unwrap_err();
    assert_eq!(acquires(&store, "k").len(), 1);
    sleep(ROUND_TRIP).await;
    assert_eq!(store.rival().inspect("k").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn the_owner_is_released_if_another_waiter_has_arrived_during_its_request() {
    let store = with_first_acquire(LOST_REPLY);
    let locks = store.manager();
    let first = tokio::spawn(once(&locks).acquire_once());
    sleep(ROUND_TRIP / 2).await;
    // This call finds the key held by the first call's owner, and is ahead of that call in the local queue.
    locks.lock("k").wait(SECOND).run(async {}).await.unwrap();
    assert!(first.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn work_that_another_call_completes_before_the_retry_does_not_run_again() {
    let store = with_first_acquire(UNAVAILABLE);
    let call = tokio::spawn(once(&store.manager()).acquire_once());
    sleep(ROUND_TRIP / 2).await;
    once(&store.rival()).acquire_once().await.unwrap().complete().await.unwrap();
    assert!(matches!(call.await.unwrap(), Err(LockError::AlreadyDone { .. })));
    sleep(SECOND).await;
    assert!(store.rival().lock("k").acquire().await.unwrap().is_held());
}
