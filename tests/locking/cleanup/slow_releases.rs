//! What a call without `wait` does while the release of a dropped guard is slow, fails or hangs.

use std::time::Duration;

use distlock::{LockError, LockManager, StoreErrorKind};
use futures_util::future::{join_all, try_join_all};
use tokio::{
    runtime::Builder,
    time::{Instant, sleep, timeout},
};

use super::{
    TTL,
    observed::{Observed, UNAVAILABLE, busy_after, ms},
};
use crate::staged_store::{Fate, Request, StagedStore};

/// How long a call waits for the release, according to docs/guarantees.md.
const BOUND: Duration = Duration::from_secs(2);

#[tokio::test(start_paused = true)]
async fn a_prompt_release_is_sent_once_and_followed_by_one_attempt() {
    let store = Observed::with_releases(Fate::HeldBack(ms(20)));
    store.drop_guard("k").await;
    store.take_counts();
    let start = Instant::now();
    let _guard = store.locks.lock("k").acquire().await.unwrap();
    assert_eq!((start.elapsed(), store.take_counts()), (ms(20), (1, 1)));
}

#[tokio::test(start_paused = true)]
async fn without_an_unconfirmed_release_of_its_key_a_call_makes_one_attempt() {
    let store = Observed::new();
    store.whenever(Request::Release, |sent| sent.name() == "other", Fate::Hangs);
    store.drop_guard("other").await;
    store.drop_guard("k").await;
    sleep(ms(1)).await;
    let _holder = store.locks.lock("k").acquire().await.unwrap();
    store.take_counts();
    assert_eq!(busy_after(store.locks.lock("k").acquire().await), Duration::ZERO);
    assert_eq!(store.take_counts(), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn an_acquire_with_a_slow_reply_does_not_overtake_the_release() {
    let store = StagedStore::polling();
    store.always(Request::Acquire, Fate::SlowReply(ms(50)));
    let locks = store.manager();
    drop(locks.lock("k").acquire().await.unwrap());
    drop(locks.lock("k").acquire().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn the_lease_starts_after_the_wait_for_a_release() {
    let store = Observed::with_releases(Fate::HeldBack(ms(1900)));
    store.drop_guard("k").await;
    let guard = store.locks.lock("k").ttl(ms(1000)).acquire().await.unwrap();
    assert!(guard.remaining() > ms(980), "{guard:?}");
}

#[tokio::test(start_paused = true)]
async fn a_hung_release_makes_a_call_busy_after_the_bound() {
    let store = Observed::with_releases(Fate::Hangs);
    store.drop_guard("k").await;
    assert_eq!(busy_after(store.locks.lock("k").acquire().await), BOUND);
}

#[tokio::test(start_paused = true)]
async fn all_keys_of_a_call_share_the_bound() {
    // Each group of keys alone would fit.
    let store = Observed::new();
    for (key, delay) in [("a:00", ms(1500)), ("b", ms(3000))] {
        let arrives = Instant::now() + delay;
        store.rule(move |sent| {
            (sent.request == Request::Release && sent.name() == key)
                .then(|| Fate::HeldBack(arrives.duration_since(sent.at)))
        });
    }
    let keys = (0..100).map(|number| format!("a:{number:02}")).chain(["b".to_owned()]);
    let request = store.locks.lock_all(keys);
    drop(request.clone().acquire().await.unwrap());
    assert_eq!(busy_after(request.acquire().await), BOUND);
}

#[tokio::test(start_paused = true)]
async fn max_hold_of_several_keys_starts_after_the_wait_for_a_release() {
    let store = Observed::new();
    store.whenever(Request::Release, |sent| sent.name() == "a", Fate::HeldBack(ms(1500)));
    store.drop_guard("a").await;
    let guard = store.locks.lock_all(["a", "b"]).max_hold(ms(1000)).acquire().await.unwrap();
    assert_eq!(guard.remaining(), ms(1000));
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_a_release_even_if_another_of_its_keys_then_fails() {
    let store = Observed::new();
    store.whenever(Request::Release, |sent| sent.name() == "slow", Fate::HeldBack(ms(20)));
    store.whenever(Request::Release, |sent| sent.name() == "stuck", Fate::Hangs);
    store.whenever(Request::Acquire, |sent| sent.name() == "failing", UNAVAILABLE);
    let _holder = store.locks.lock("held").acquire().await.unwrap();
    store.drop_guard("stuck").await;
    for other in ["failing", "held"] {
        store.drop_guard("slow").await;
        for (dropped, wait) in [("slow", ms(20)), ("stuck", BOUND)] {
            let start = Instant::now();
            let error = store.locks.lock_all([dropped, other]).acquire().await.unwrap_err();
            assert_eq!((error.key(), start.elapsed()), (other, wait));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_wait_keep_their_deadline() {
    let store = Observed::with_releases(Fate::Hangs);
    store.drop_guard("k").await;
    let locks = &store.locks;
    for request in [locks.lock("k"), locks.lock_all(["k", "l"])] {
        assert_eq!(busy_after(request.wait(ms(50)).acquire().await), ms(50));
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_during_an_outage_fails_once_its_takeover_has_failed() {
    let store = Observed::new();
    let guard = store.locks.lock("k").acquire().await.unwrap();
    store.always(Request::Release, UNAVAILABLE);
    store.always(Request::Acquire, UNAVAILABLE);
    drop(guard);
    let start = Instant::now();
    let failed = store.locks.lock("k").acquire().await;
    assert!(matches!(failed, Err(LockError::Store { .. })), "{failed:?}");
    assert_eq!(start.elapsed(), ms(100));
}

#[tokio::test(start_paused = true)]
async fn a_call_does_not_wait_for_the_keepers_backoff() {
    // The keeper retries at 2.27 s and 3.27 s.
    let store = Observed::new();
    store.for_the_next(ms(2550), Request::Release, UNAVAILABLE);
    store.drop_guard("k").await;
    sleep(ms(2300)).await;
    let start = Instant::now();
    for _failed_takeover in 0..2 {
        assert_eq!(busy_after(store.locks.lock("k").acquire().await), ms(100));
    }
    let _guard = store.locks.lock("k").acquire().await.unwrap();
    assert_eq!(start.elapsed(), ms(300));
}

#[tokio::test(start_paused = true)]
async fn a_failed_takeover_ends_the_wait_of_all_calls_for_that_release() {
    let store = Observed::with_releases(Fate::Hangs);
    let takeover = Instant::now() + ms(100);
    store.whenever(Request::Release, move |sent| sent.name() == "k" && sent.at >= takeover, UNAVAILABLE);
    store.drop_guard("k").await;
    store.drop_guard("other").await;
    sleep(ms(1)).await;
    store.take_counts();
    let crowd = join_all((0..500).map(|_| store.locks.lock("k").acquire()));
    let latecomer = async {
        sleep(ms(60)).await;
        store.locks.lock_all(["k", "other"]).acquire().await
    };
    let (crowd, latecomer) = tokio::join!(crowd, latecomer);
    assert!(crowd.into_iter().all(|call| busy_after(call) == ms(100)));
    assert_eq!(busy_after(latecomer), ms(40));
    assert_eq!(store.take_counts(), (502, 1));
}

#[test]
fn callers_with_a_short_timeout_get_the_expired_key_of_an_idle_or_ended_runtime() {
    let runtime = || Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    for is_idle in [true, false] {
        // This store has no background thread, so only a call can send the release.
        let (request, first) = (LockManager::in_memory().lock("k").ttl(TTL), runtime());
        drop(first.block_on(request.clone().acquire()).unwrap());
        let _idle = is_idle.then_some(first);
        runtime().block_on(async {
            timeout(ms(50), request.clone().acquire()).await.unwrap_err();
            sleep(TTL).await;
            let _guard = timeout(ms(50), request.acquire()).await.unwrap().unwrap();
        });
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_does_not_wait_for_a_backlog_of_other_keys() {
    let store = Observed::with_releases(Fate::HeldBack(ms(50)));
    let acquires = (0..10_000).map(|number| store.locks.lock(format!("order:{number}")).acquire());
    drop(try_join_all(acquires).await.unwrap());
    let start = Instant::now();
    let _guard = store.locks.lock("order:9999").acquire().await.unwrap();
    assert_eq!(start.elapsed(), ms(150));

    sleep(TTL / 20).await;
    assert_eq!(store.take_counts().1, 10_000, "the keeper has sent the call's release again");
}

#[tokio::test(start_paused = true)]
async fn a_crowd_of_calls_repeats_a_release_once_and_has_one_winner() {
    let store = Observed::with_releases(Fate::HeldBack(ms(50)));
    store.for_the_next(ms(1), Request::Release, Fate::Hangs);
    store.drop_guard("k").await;
    let guards = join_all((0..500).map(|_| store.locks.lock("k").acquire_or_none())).await;
    assert_eq!(guards.iter().filter(|guard| guard.as_ref().unwrap().is_some()).count(), 1);
    assert_eq!(store.take_counts().1, 2);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_cancelled_while_it_sends_the_release_does_not_block_the_next() {
    let store = Observed::new();
    store.for_the_next(ms(500), Request::Release, Fate::Hangs);
    store.drop_guard("k").await;
    timeout(ms(500), store.locks.lock("k").acquire()).await.unwrap_err();
    let start = Instant::now();
    let _guard = store.locks.lock("k").acquire().await.unwrap();
    assert_eq!(start.elapsed(), ms(100));
}

#[tokio::test(start_paused = true)]
async fn the_attempt_after_the_wait_does_not_overtake_a_local_waiter() {
    let store = Observed::with_releases(Fate::HeldBack(ms(50)));
    store.drop_guard("k").await;
    let waiter = async {
        sleep(ms(49)).await;
        store.locks.lock("k").wait(BOUND).acquire().await
    };
    let (call, waiter) = tokio::join!(store.locks.lock("k").acquire(), waiter);
    assert_eq!(busy_after(call), ms(50));
    drop(waiter.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_a_dropped_guard_has_handed_over_locally_is_not_released() {
    let locks = LockManager::in_memory();
    let request = locks.lock("k").fair(false).wait(BOUND);
    let guard = request.clone().acquire().await.unwrap();
    let waiter = tokio::spawn(request.acquire());
    sleep(ms(10)).await;
    let before = locks.inspect("k").await.unwrap().unwrap().id();
    drop(guard);
    let next = waiter.await.unwrap().unwrap();
    assert_eq!(locks.inspect("k").await.unwrap().unwrap().id(), before, "the lease was not handed over");
    assert_eq!(busy_after(locks.lock("k").acquire().await), Duration::ZERO);
    next.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_or_failed_release_counts_as_a_dropped_guard() {
    let store = Observed::with_releases(Fate::HeldBack(ms(50)));
    store.for_the_next(ms(100), Request::Release, UNAVAILABLE);
    let acquire = |key| store.locks.lock(key).acquire();
    acquire("failed").await.unwrap().release().await.unwrap_err();
    let _failed = acquire("failed").await.unwrap();
    timeout(ms(1), acquire("cancelled").await.unwrap().release()).await.unwrap_err();
    let _cancelled = acquire("cancelled").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_drain_ends_the_wait_for_a_release() {
    let store = Observed::with_releases(Fate::Hangs);
    store.drop_guard("k").await;
    let (call, locks) = (tokio::spawn(store.locks.lock("k").acquire()), store.locks.clone());
    sleep(ms(250)).await;
    let start = Instant::now();
    tokio::spawn(async move { locks.drain(BOUND).await });
    let error = call.await.unwrap().unwrap_err();
    assert!(matches!(&error, LockError::Store { source, .. } if source.kind() == StoreErrorKind::ShutDown));
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_nested_call_still_waits_for_a_release_during_a_drain() {
    let store = Observed::with_releases(Fate::HeldBack(ms(50)));
    let (outer, locks) = (store.locks.lock("outer").acquire().await.unwrap(), store.locks.clone());
    tokio::spawn(async move { locks.drain(BOUND).await });
    sleep(ms(1)).await;
    let nested = async {
        store.drop_guard("k").await;
        store.locks.lock("k").acquire().await
    };
    assert!(outer.run(nested).await.unwrap().unwrap().is_held());
}
