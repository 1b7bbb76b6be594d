//! A call for 1,000 keys, whose set comes from data.

use std::{thread, time::Duration};

use distlock::{LockError, LockGuard, LostReason, distributed_lock};
use tokio::{task::JoinHandle, time::sleep};

use super::{LONG, SHORT_TTL, await_waiters, fixture::Fixture, holder_of};

fn layers(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("layer:{number:04}")).collect()
}

on_every_store!(a_thousand_keys_are_held_together_and_lost_together);
async fn a_thousand_keys_are_held_together_and_lost_together(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let busy = two.lock("layer:0700").acquire().await.unwrap();
    let refused = one.lock_all(layers(1000)).acquire().await;
    assert!(matches!(refused, Err(LockError::Busy { key, .. }) if key == "layer:0700"));

    let release_later = async {
        await_waiters(&two, "layer:0700", 1).await;
        // The call only holds keys that sort before the one that it waits for.
        assert_eq!(holder_of(&two, "layer:0699").await.as_deref(), Some("one"));
        assert_eq!(holder_of(&two, "layer:0999").await, None);
        busy.release().await.unwrap();
    };
    let (guard, ()) =
        tokio::join!(one.lock_all(layers(1000).into_iter().rev()).wait(LONG).acquire(), release_later);
    let guard = guard.unwrap();
    assert!(guard.keys().eq(layers(1000)));
    guard.renew().await.unwrap();

    store.delete("layer:0003").await;
    let (reason, renewed) = tokio::join!(guard.lost(), guard.renew());
    assert_eq!(reason, LostReason::NotOwner);
    assert!(matches!(renewed, Err(LockError::Lost { key, .. }) if key == "layer:0003"));
    drop(guard);
    two.lock_all(layers(1000)).wait(LONG).run(async {}).await.unwrap();
}

// This counts renewals instead of racing a short TTL. A renewal waits for the requests before it, such as the file store's
// round over their shards, and a busy host can stretch those milliseconds of work to seconds.
on_every_store!(a_thousand_keys_cost_no_other_holder_its_lease, except memory);
async fn a_thousand_keys_cost_no_other_holder_its_lease(store: Fixture) {
    let locks = store.manager("one").await;
    let other = locks.lock("other").acquire().await.unwrap();
    let (guard, renewals) = renew_during(&other, tokio::spawn(locks.lock_all(layers(1000)).acquire())).await;
    // The keys are requested in 16 groups, and a renewal can get between any two.
    assert!(renewals >= 4, "only {renewals} renewals got through");
    // The releases are sent together, so a renewal may wait for all of them, but must not fail.
    let (released, _) = renew_during(&other, tokio::spawn(guard.unwrap().release())).await;
    released.unwrap();
    other.release().await.unwrap();
}

/// Renews a lease again and again until `task` has finished. Returns the task's output and the number of renewals.
async fn renew_during<T>(guard: &LockGuard, task: JoinHandle<T>) -> (T, u32) {
    let mut renewals = 0;
    while !task.is_finished() {
        guard.renew().await.unwrap();
        renewals += 1;
    }
    (task.await.unwrap(), renewals)
}

#[tokio::test(start_paused = true)]
async fn a_thousand_keys_cost_no_other_holder_its_background_renewals() {
    let locks = Fixture::memory().manager("one").await;
    let other = locks.lock("other").ttl(SHORT_TTL).acquire().await.unwrap();
    // The other lease needs a renewal during these calls.
    let end = tokio::time::Instant::now() + SHORT_TTL;
    while tokio::time::Instant::now() < end {
        locks.lock_all(layers(1000)).run(sleep(Duration::from_millis(200))).await.unwrap();
    }
    other.release().await.unwrap();
}

#[distributed_lock(keys = layers(1000), locks = locks, ttl = 3, max_hold = "10s", guard = lock)]
async fn push_forever(locks: &distlock::LockManager) -> Result<(), LockError> {
    assert!(lock.health().margin > Duration::ZERO);
    lock.renew().await?;
    std::future::pending().await
}

/// Anything that recursed for each key would need far more than this.
#[test]
fn a_thousand_keys_need_no_more_stack_than_a_few() {
    let calls = async {
        let locks = distlock::LockManager::in_memory();
        let ended = Box::pin(push_forever(&locks)).await;
        assert!(matches!(ended, Err(LockError::Lost { reason: LostReason::MaxHold, .. })), "{ended:?}");
        let guard = Box::pin(locks.lock_all(layers(1000)).wait(LONG).acquire()).await.unwrap();
        drop(guard);
        let _held = Box::pin(locks.lock_all(layers(1000)).wait(LONG).acquire()).await.unwrap();
        locks.shutdown().await;
    };
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.unwrap().block_on(calls);
    };
    // An eighth of the 2 MiB that tokio's threads have.
    thread::Builder::new().stack_size(256 << 10).spawn(run).unwrap().join().unwrap();
}
