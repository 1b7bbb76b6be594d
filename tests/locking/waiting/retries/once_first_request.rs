//! The first request of a `once` call can also acquire the key. That shortcut must not change the call's outcome.

use std::time::Duration;

use distlock::{LockError, LockManager, LockRequest, StoreErrorKind};
use test_support::in_time;
use tokio::{task::JoinSet, time::sleep};

use super::distant_store::{ROUND_TRIP, acquires, distant_store, with_first_acquire};
use crate::{
    staged_store::Fate,
    waiting::{SECOND, gets, wait_for},
};

fn once(locks: &LockManager) -> LockRequest {
    locks.lock("k").once(600 * SECOND)
}

#[tokio::test(start_paused = true)]
async fn a_fenced_call_gets_a_token() {
    let locks = distant_store().manager();
    assert!(once(&locks).fenced().acquire_once().await.unwrap().fencing_token().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_call_does_not_overtake_a_waiter_of_its_runtime() {
    let store = distant_store();
    let (locks, holder) = (store.manager(), store.rival().lock("k").acquire().await.unwrap());
    let waiter = wait_for(locks.lock("k"));
    sleep(ROUND_TRIP / 2).await;
    holder.release().await.unwrap();
    let later = once(&locks).wait(SECOND).acquire_once().await;
    assert!(matches!(later, Err(LockError::Busy { .. })), "{later:?}");
    assert!(gets(waiter).await.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_call_fails_with_an_error_that_it_must_not_retry_although_a_waiter_has_arrived() {
    for (wait, kind) in [(Duration::ZERO, StoreErrorKind::Unavailable), (SECOND, StoreErrorKind::Refused)] {
        let store = with_first_acquire(Fate::FailsAtOnce(kind));
        let locks = store.manager();
        let call = tokio::spawn(once(&locks).wait(wait).acquire_once());
        sleep(ROUND_TRIP / 2).await;
        let _waiter = wait_for(locks.lock("k"));
        let result = call.await.unwrap();
        assert!(
            matches!(&result, Err(LockError::Store { source, .. }) if source.kind() == kind),
            "{result:?}"
        );
    }
}

/// The TTL outlasts a grant, but not the completion check that follows a wait. So only the second round succeeds.
#[tokio::test(start_paused = true)]
async fn a_call_that_starts_over_times_its_lease_from_the_new_request() {
    let store = distant_store();
    let holder = store.rival().lock("k").acquire().await.unwrap();
    let call =
        tokio::spawn(once(&store.manager()).ttl(ROUND_TRIP * 19 / 10).wait(20 * SECOND).acquire_once());
    sleep(ROUND_TRIP / 2).await;
    holder.release().await.unwrap();
    assert!(call.await.unwrap().unwrap().is_held());
    assert_eq!(acquires(&store, "k").len(), 3);
}

#[tokio::test(start_paused = true)]
async fn calls_that_found_the_key_held_return_together_once_the_work_is_recorded() {
    let store = distant_store();
    let (locks, rival) = (store.manager(), store.rival());
    let working = once(&rival).acquire_once().await.unwrap();
    let calls: JoinSet<_> = (0..100).map(|_| once(&locks).wait_forever().acquire_once()).collect();
    sleep(SECOND).await;
    working.complete().await.unwrap();
    let _next = rival.lock("k").acquire().await.unwrap();
    for result in in_time(SECOND, calls.join_all()).await {
        assert!(matches!(result, Err(LockError::AlreadyDone { .. })), "{result:?}");
    }
}
