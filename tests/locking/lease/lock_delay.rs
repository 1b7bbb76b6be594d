//! How long the key of a cancelled function stays locked. `every_store::lock_delay` has the tests with real stores.

use std::{future::pending, time::Duration};

use distlock::{LockError, LockManager, LockRequest, LostReason, distributed_lock, store::MemoryStore};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout};

use super::{A_DAY, lost};
use crate::redlock::redlock_on;

const SECOND: Duration = Duration::from_secs(1);

/// Returns two managers that only share their store.
fn two_managers() -> (LockManager, LockManager) {
    let store = MemoryStore::new();
    let manager = |store: &MemoryStore| LockManager::builder().store(store.clone()).build().unwrap();
    (manager(&store), manager(&store))
}

/// Returns how long a call for each key has to wait, in tenths of a second.
async fn tenths_until_free<const N: usize>(locks: &LockManager, keys: [&str; N]) -> Vec<u128> {
    let start = Instant::now();
    let wait_for = async |key| {
        locks.lock(key).wait(A_DAY).run(async {}).await.unwrap();
        (start.elapsed().as_millis() + 50) / 100
    };
    join_all(keys.map(wait_for)).await
}

/// Cancels a call after `time`.
async fn cancel_after(time: Duration, call: impl Future<Output = Result<(), LockError>>) {
    let result = timeout(time, call).await;
    assert!(result.is_err(), "{result:?}");
}

/// Holds the key for `time`, in another task.
async fn hold_for(locks: &LockManager, key: &str, time: Duration) {
    let guard = locks.lock(key).acquire().await.unwrap();
    tokio::spawn(async move {
        sleep(time).await;
        guard.release().await.unwrap();
    });
}

#[distributed_lock(key = "k", wait = A_DAY, locks = locks)]
async fn hangs(locks: &LockManager) -> Result<(), LockError> {
    pending().await
}

#[distributed_lock(key = "first", wait = A_DAY, max_hold = max_hold, locks = locks)]
#[distributed_lock(key = "second", wait = A_DAY, locks = locks)]
async fn stacked(locks: &LockManager, max_hold: Duration) -> Result<(), LockError> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_function_keeps_its_key_for_four_seconds() {
    let (one, two) = two_managers();
    cancel_after(SECOND, hangs(&one)).await;
    let retry = one.lock("k").acquire().await;
    assert!(matches!(retry, Err(LockError::Busy { .. })), "{retry:?}");
    assert_eq!(tenths_until_free(&two, ["k"]).await, [40]);
}

#[tokio::test(start_paused = true)]
async fn the_options_set_and_limit_the_delay() {
    type Configure = fn(LockRequest) -> LockRequest;
    let cases: [(&str, Configure, u128); 10] = [
        ("default", |request| request, 40),
        ("zero", |request| request.lock_delay(Duration::ZERO), 0),
        ("longer", |request| request.lock_delay(20 * SECOND), 200),
        ("beyond the lease", |request| request.lock_delay(Duration::MAX).renew(false), 287),
        ("a short lease", |request| request.ttl(3 * SECOND).renew(false), 20),
        ("max_hold", |request| request.max_hold(3 * SECOND), 20),
        ("a longer at_least", |request| request.at_least(9 * SECOND), 80),
        ("a shorter at_least", |request| request.at_least(2 * SECOND), 40),
        ("a semaphore", |request| request.permits(2), 0),
        ("a reader", LockRequest::shared, 0),
    ];
    for (name, configure, expected) in cases {
        let (one, two) = two_managers();
        cancel_after(SECOND, configure(one.lock("k")).run(pending())).await;
        assert_eq!(tenths_until_free(&two, ["k"]).await, [expected], "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn redlock_has_the_delay_too() {
    let nodes = [(); 3].map(|()| MemoryStore::new());
    let [one, two] = [(); 2].map(|()| redlock_on(nodes.clone()).unwrap());
    cancel_after(SECOND, hangs(&one)).await;
    sleep(3 * SECOND).await;
    assert!(two.lock("k").acquire_or_none().await.unwrap().is_none());
    sleep(2 * SECOND).await;
    two.lock("k").run(async {}).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn there_is_no_delay_after_a_return_a_panic_a_dropped_guard_or_a_cancelled_wait() {
    let (one, two) = two_managers();
    one.lock("returned").run(sleep(SECOND)).await.unwrap();
    let panics = async {
        sleep(SECOND).await;
        panic!("as the test wants");
    };
    tokio::spawn(one.lock("panicked").run(panics)).await.unwrap_err();
    drop(one.lock("dropped").acquire().await.unwrap());
    let holder = two.lock("k").acquire().await.unwrap();
    cancel_after(SECOND, hangs(&one)).await;
    holder.release().await.unwrap();
    assert_eq!(tenths_until_free(&two, ["returned", "panicked", "dropped", "k"]).await, [0; 4]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_has_no_delay() {
    let (one, two) = two_managers();
    let election = one.lock("k").election().run(async |_, _| pending::<Result<(), LockError>>().await);
    tokio::spawn(election);
    sleep(SECOND).await;
    assert!(two.inspect("k").await.unwrap().is_some());
    one.shutdown().await;
    assert_eq!(tenths_until_free(&two, ["k"]).await, [0]);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_waited_for_longer_than_it_ran_has_at_most_four_times_its_running_time() {
    // The wait, the running time and the delay, in tenths of a second.
    for (waits, runs, expected) in [(9, 1, 4), (9, 8, 32), (8, 9, 40), (30, 20, 40)] {
        for is_first_waiter in [true, false] {
            let (one, two) = two_managers();
            hold_for(&two, "k", SECOND * waits / 10).await;
            if !is_first_waiter {
                tokio::spawn(one.lock("k").wait(A_DAY).run(async {}));
                tokio::task::yield_now().await;
            }
            cancel_after(SECOND * (waits + runs) / 10, hangs(&one)).await;
            assert_eq!(
                tenths_until_free(&two, ["k"]).await,
                [expected],
                "{waits}, {runs}, {is_first_waiter}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_an_outer_key_also_limits_the_delay_of_a_nested_call() {
    let (one, two) = two_managers();
    hold_for(&two, "hot", SECOND * 9 / 10).await;
    cancel_after(SECOND, async { one.lock("hot").wait(A_DAY).run(hangs(&one)).await? }).await;
    assert_eq!(tenths_until_free(&two, ["hot", "k"]).await, [4, 4]);
}

#[tokio::test(start_paused = true)]
async fn all_keys_of_a_function_have_the_delay_within_its_max_hold() {
    for (max_hold, expected) in [(A_DAY, 40), (3 * SECOND, 20)] {
        let (one, two) = two_managers();
        cancel_after(SECOND, stacked(&one, max_hold)).await;
        assert_eq!(tenths_until_free(&two, ["first", "second"]).await, [expected; 2]);
        cancel_after(SECOND, one.lock_all(["a", "b"]).max_hold(max_hold).run(pending())).await;
        assert_eq!(tenths_until_free(&two, ["a", "b"]).await, [expected; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn max_hold_frees_all_keys_of_its_function_at_once() {
    let (one, two) = two_managers();
    assert_eq!(lost(A_DAY, stacked(&one, SECOND)).await, LostReason::MaxHold);
    assert_eq!(tenths_until_free(&two, ["first", "second"]).await, [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_waits_for_its_second_attribute_frees_the_first_key_at_once() {
    let (one, two) = two_managers();
    let _holder = two.lock("second").acquire().await.unwrap();
    cancel_after(SECOND, stacked(&one, A_DAY)).await;
    assert_eq!(tenths_until_free(&two, ["first"]).await, [0]);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_and_the_end_of_a_drain_keep_the_key_without_waiting_for_the_delay() {
    for grace_period in [None, Some(2 * SECOND)] {
        let (one, two) = two_managers();
        let stop = async {
            sleep(SECOND).await;
            match grace_period {
                Some(grace_period) => one.drain(grace_period).await,
                None => one.shutdown().await,
            }
        };
        let (reason, ()) = tokio::join!(lost(A_DAY, stacked(&one, A_DAY)), stop);
        assert_eq!(reason, LostReason::Shutdown);
        assert_eq!(tenths_until_free(&two, ["first", "second"]).await, [40, 40], "{grace_period:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_one_key_keeps_the_other_keys_of_the_cancelled_work() {
    let lose = async |locks: &LockManager, key| {
        sleep(SECOND).await;
        assert!(locks.break_lock(&locks.inspect(key).await.unwrap().unwrap()).await.unwrap());
    };
    let (one, two) = two_managers();
    let nested = async { one.lock("outer").run(hangs(&one)).await? };
    tokio::join!(lost(A_DAY, nested), lose(&two, "outer"));
    assert_eq!(tenths_until_free(&two, ["outer", "k"]).await, [0, 40]);

    tokio::join!(lost(A_DAY, stacked(&one, A_DAY)), lose(&two, "second"));
    assert_eq!(tenths_until_free(&two, ["first", "second"]).await, [40, 0]);

    tokio::join!(lost(A_DAY, one.lock_all(["a", "b"]).run(pending())), lose(&two, "b"));
    assert_eq!(tenths_until_free(&two, ["a", "b"]).await, [40, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_release_after_a_cancelled_run_keeps_the_key_for_the_rest_of_the_delay() {
    for (held_on_for, expected) in [(2 * SECOND, 20), (6 * SECOND, 0)] {
        let (one, two) = two_managers();
        let guard = one.lock("k").acquire().await.unwrap();
        cancel_after(SECOND, guard.run(pending())).await;
        sleep(held_on_for).await;
        guard.release().await.unwrap();
        assert_eq!(tenths_until_free(&two, ["k"]).await, [expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_function_that_cancels_a_run_of_its_outer_guard_keeps_that_key() {
    #[distributed_lock(key = "first", guard = outer, locks = locks)]
    #[distributed_lock(key = "second", locks = locks)]
    async fn gives_up(locks: &LockManager) -> Result<(), LockError> {
        cancel_after(SECOND, outer.run(pending())).await;
        Ok(())
    }
    let (one, two) = two_managers();
    gives_up(&one).await.unwrap();
    assert_eq!(tenths_until_free(&two, ["first"]).await, [40]);
}

#[tokio::test(start_paused = true)]
async fn an_unfair_waiter_does_not_take_over_the_lease_of_a_cancelled_function() {
    let (locks, start) = (LockManager::in_memory(), Instant::now());
    let request = locks.lock("k").wait(A_DAY).fair(false);
    let next = request.clone().run(async { start.elapsed() });
    let ((), started_after) = tokio::join!(biased; cancel_after(SECOND, request.run(pending())), next);
    assert_eq!(started_after.unwrap().as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_retried_try_join_all_needs_wait_to_get_past_its_own_delays() {
    for (wait, succeeds) in [(Duration::ZERO, false), (5 * SECOND, true)] {
        let (one, two) = two_managers();
        hold_for(&two, "b", SECOND).await;
        let call = async |(key, starts_after)| {
            sleep(starts_after).await;
            one.lock(key).wait(wait).run(sleep(SECOND)).await
        };
        let batch = || try_join_all([("a", Duration::ZERO), ("b", SECOND / 2)].map(call));
        _ = batch().await;
        // The other holder has finished by now.
        sleep(2 * SECOND).await;
        let retry = batch().await;
        assert_eq!(retry.is_ok(), succeeds, "{retry:?}");
    }
}
