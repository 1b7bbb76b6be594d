//! A runtime has a limited number of permits for retries.

use std::{pin::Pin, time::Duration};

use distlock::{LockError, LockGuard, LockManager, LockRequest, StoreErrorKind};
use futures_util::future::{join_all, try_join_all};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::distant_store::{HUNG, ROUND_TRIP, UNAVAILABLE, acquires, distant_store};
use crate::any_kind::AcquireAny;
use crate::{
    staged_store::{Request, StagedStore, WaitQueue},
    waiting::SECOND,
};

const PERMITS: usize = 512;
/// How long a retry keeps its permit without a reply.
const PERMIT_TIME: Duration = Duration::from_millis(250);
/// Covers the backoff before a first retry, and the rounding of timers.
const SLACK: Duration = Duration::from_millis(20);

type Call = Pin<Box<dyn Future<Output = Result<LockGuard, LockError>> + Send>>;

/// Returns a store that fails the first request of each key that meets the condition.
#[track_caller]
fn first_request_fails(condition: fn(&str) -> bool) -> StagedStore {
    let store = distant_store();
    store.whenever(Request::Acquire, move |sent| sent.earlier == 0 && condition(sent.name()), UNAVAILABLE);
    store
}

/// Makes the retries on one shard hang.
fn hang_a_shard(store: &StagedStore) {
    store.whenever(Request::Acquire, |sent| sent.earlier > 0 && sent.name().starts_with("hung:"), HUNG);
}

/// Returns the largest number of retries that were in flight together, if each one takes a round trip.
fn most_retries_in_flight(store: &StagedStore) -> usize {
    let retries = store.sent(Request::Acquire).into_iter().filter(|sent| sent.earlier > 0);
    let times: Vec<_> = retries.map(|sent| sent.at).collect();
    let in_flight =
        |(first, at): (usize, &Instant)| times[first..].partition_point(|later| *later < *at + ROUND_TRIP);
    times.iter().enumerate().map(in_flight).max().unwrap_or(0)
}

/// Returns calls that hold all permits, and keep them for as long as nobody polls or drops those calls.
async fn hold_all_permits(store: &StagedStore, locks: &LockManager) -> Vec<Call> {
    hang_a_shard(store);
    let call = |number| Box::pin(locks.lock(format!("hung:{number}")).wait_forever().acquire()) as Call;
    let mut calls: Vec<_> = (0..PERMITS).map(call).collect();
    timeout(ROUND_TRIP + SLACK, join_all(&mut calls)).await.unwrap_err();
    calls
}

fn store_error(result: Result<LockGuard, LockError>) -> StoreErrorKind {
    match result {
        Err(LockError::Store { source, .. }) => source.kind(),
        other => panic!("expected a store error: {other:?}"),
    }
}

#[track_caller]
fn assert_took(began: Instant, expected: Duration) {
    let took = began.elapsed();
    assert!((expected..expected + SLACK).contains(&took), "{took:?} instead of {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn at_most_512_retries_are_in_flight_for_each_kind_of_call() {
    type Kind = fn(&LockManager, String) -> LockRequest;
    let kinds: [(&str, Kind); 7] = [
        ("plain", |locks, key| locks.lock(key)),
        ("fenced", |locks, key| locks.lock(key).fenced()),
        ("once", |locks, key| locks.lock(key).once(SECOND)),
        ("fenced once", |locks, key| locks.lock(key).fenced().once(SECOND)),
        ("semaphore", |locks, key| locks.lock(key).permits(5)),
        ("reader", |locks, key| locks.lock(key).shared()),
        ("keys", |locks, key| locks.lock_all([format!("{key}:a"), format!("{key}:b"), format!("{key}:c")])),
    ];
    for (kind, request) in kinds {
        let store = first_request_fails(|_| true);
        let locks = store.manager();
        let call = |number| request(&locks, format!("order:{number}")).wait(30 * SECOND).acquire_any();
        try_join_all((0..3 * PERMITS).map(call)).await.unwrap();
        assert_eq!(most_retries_in_flight(&store), PERMITS, "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_failed_request_may_have_joined_the_queue_needs_a_permit() {
    let mut store = first_request_fails(|_| true);
    store.wait_queue = WaitQueue::InDoubt;
    let locks = store.manager();
    let _hung = hold_all_permits(&store, &locks).await;
    assert_eq!(store_error(locks.lock("k").wait(5 * SECOND).acquire().await), StoreErrorKind::Unavailable);
    assert_eq!(acquires(&store, "k").len(), 1);
}

/// Such a reader sends its first request without a turn, and repeats it as the successor of another waiter.
#[tokio::test(start_paused = true)]
async fn a_reader_that_has_failed_before_its_turn_needs_a_permit() {
    let store = first_request_fails(|_| true);
    store.whenever(Request::Acquire, |sent| sent.name() == "k" && sent.earlier == 1, UNAVAILABLE);
    let locks = store.manager();
    let _hung = hold_all_permits(&store, &locks).await;
    let read = |wait| locks.lock("k").shared().wait(wait).acquire();
    let (first, second) = tokio::join!(read(SECOND), read(2 * SECOND));
    assert_eq!([store_error(first), store_error(second)], [StoreErrorKind::Unavailable; 2]);
    assert_eq!(acquires(&store, "k").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_permit_ends_at_the_deadline_with_the_store_error() {
    let store = first_request_fails(|_| true);
    let locks = store.manager();
    let _hung = hold_all_permits(&store, &locks).await;
    let began = Instant::now();
    let result = locks.lock("k").wait(2 * SECOND).acquire().await;
    assert_eq!(store_error(result), StoreErrorKind::Unavailable);
    assert_took(began, 2 * SECOND);
    assert_eq!(acquires(&store, "k").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_request_has_failed_after_the_deadline_sends_no_retry() {
    let store = first_request_fails(|_| true);
    let locks = store.manager();
    for (key, request) in [("plain", locks.lock("plain")), ("once", locks.lock("once").once(SECOND))] {
        assert_eq!(
            store_error(request.wait(ROUND_TRIP / 2).acquire_any().await),
            StoreErrorKind::Unavailable
        );
        assert_eq!(acquires(&store, key).len(), 1, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_whose_request_has_failed_after_the_deadline_returns_that_error_although_another_reader_waits()
 {
    let store = distant_store();
    store.always(Request::Acquire, UNAVAILABLE);
    let locks = store.manager();
    let read = |wait| locks.lock("k").shared().wait(wait).acquire();
    let _waiting = tokio::spawn(read(10 * SECOND));
    sleep(ROUND_TRIP / 2).await;

    let began = Instant::now();
    assert_eq!(store_error(read(ROUND_TRIP / 2).await), StoreErrorKind::Unavailable);
    assert_took(began, ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn a_set_of_keys_that_has_had_an_error_is_completed_after_the_deadline_if_permits_are_free() {
    let store = first_request_fails(|key| key == "000");
    let keys = (0..640).map(|number| format!("{number:03}"));
    assert!(store.manager().lock_all(keys).wait(5 * ROUND_TRIP).acquire().await.unwrap().is_held());
}

/// `max_hold` is timed from the last key's grant, and that key is not in the group that has failed.
#[tokio::test(start_paused = true)]
async fn the_wait_for_permits_does_not_count_towards_the_max_hold_of_a_set_of_keys() {
    let store = first_request_fails(|key| key != "64");
    let locks = store.manager();
    let _hung = hold_all_permits(&store, &locks).await;
    let request = locks.lock_all((0..65).map(|number| format!("{number:02}"))).ttl(5 * SECOND);
    let guard = request.max_hold(8 * SECOND).wait_forever().acquire().await.unwrap();
    guard.run(sleep(7 * SECOND)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_permit_ends_after_one_ttl_with_a_retry() {
    let store = first_request_fails(|_| true);
    let locks = store.manager();
    let _hung = hold_all_permits(&store, &locks).await;
    let (began, ttl) = (Instant::now(), 7 * SECOND);
    assert!(locks.lock("k").ttl(ttl).wait(3 * ttl).acquire().await.unwrap().is_held());
    assert_took(began, ttl + 2 * ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_permit_ends_in_a_drain_and_only_a_nested_call_retries() {
    let store = first_request_fails(|_| true);
    let locks = store.manager();
    let outer = locks.lock("outer").wait_forever().acquire().await.unwrap();
    let _hung = hold_all_permits(&store, &locks).await;
    let call = |key| locks.lock(key).wait_forever().acquire();
    let began = Instant::now();
    let draining = locks.clone();
    tokio::spawn(async move {
        sleep(SECOND).await;
        draining.drain(60 * SECOND).await;
    });

    let (alone, nested) = tokio::join!(call("alone"), outer.run(call("nested")));
    assert_eq!(store_error(alone), StoreErrorKind::ShutDown);
    assert_eq!(acquires(&store, "alone").len(), 1);
    assert!(nested.unwrap().unwrap().is_held());
    assert_took(began, SECOND + ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_retry_returns_its_permit_to_the_next_call_that_still_waits() {
    let store = first_request_fails(|_| true);
    let locks = store.manager();
    let mut hung = hold_all_permits(&store, &locks).await;
    let mut leaves = Box::pin(locks.lock("leaves").wait_forever().acquire());
    timeout(SECOND, &mut leaves).await.unwrap_err();
    let mut stays = Box::pin(locks.lock("stays").wait_forever().acquire());
    timeout(SECOND, &mut stays).await.unwrap_err();

    let began = Instant::now();
    // The permit first goes to a call that is cancelled before it has used it.
    drop(hung.pop());
    drop(leaves);
    assert!(stays.await.unwrap().is_held());
    assert_took(began, ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn a_hung_shard_delays_no_first_attempt_and_keeps_the_permits_for_250_ms() {
    let store = first_request_fails(|key| key != "first");
    hang_a_shard(&store);
    let locks = store.manager();
    let call = |key: &str| locks.lock(key).wait_forever().acquire();
    let began = Instant::now();
    let _hung: JoinSet<_> = (0..4 * PERMITS).map(|number| call(&format!("hung:{number}"))).collect();
    sleep(ROUND_TRIP + SLACK).await;

    let first_began = Instant::now();
    assert!(call("first").await.unwrap().is_held());
    assert_took(first_began, ROUND_TRIP);
    assert!(call("retried").await.unwrap().is_held());
    assert_took(began, 4 * PERMIT_TIME + 2 * ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_has_seen_its_key_busy_retries_without_a_permit() {
    let store = first_request_fails(|key| key != "k");
    store.whenever(Request::Acquire, |sent| sent.name() == "k" && sent.earlier == 1, UNAVAILABLE);
    let locks = store.manager();
    let _hung = hold_all_permits(&store, &locks).await;
    let holder = store.rival().lock("k").acquire().await.unwrap();
    let waiter = tokio::spawn(locks.lock("k").wait(5 * SECOND).acquire());
    sleep(SECOND).await;
    holder.release().await.unwrap();
    assert!(waiter.await.unwrap().unwrap().is_held());
}
