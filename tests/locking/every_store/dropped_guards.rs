//! A dropped guard does not make a later call of its manager busy.

use std::{future::pending, thread};

use distlock::{LockError, LockManager, distributed_lock};
use futures_util::future::try_join_all;
use tokio::{
    runtime::{Builder, Runtime},
    sync::Notify,
    task::spawn_blocking,
};

use super::{LONG, fixture::Fixture};
use crate::{
    dropped_guards::{assert_background_releases_stay_ahead, assert_no_call_is_skipped},
    events::recorder::Recorder,
};

/// How often a test repeats its race.
const ROUNDS: usize = 20;

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

on_every_store!(no_call_of_a_loop_is_skipped_or_logged_as_busy);
async fn no_call_of_a_loop_is_skipped_or_logged_as_busy(store: Fixture) {
    let (recorder, _recording) = Recorder::start();
    let locks = store.manager("one").await;
    assert_no_call_is_skipped(locks.lock("report")).await;
    assert_eq!(recorder.events("lock granted").len(), 100);
    assert!(!recorder.has("lock busy") && !recorder.has("lock lost"));
    assert_no_call_is_skipped(locks.lock("ledger").fenced()).await;
}

on_every_store!(the_last_permit_is_free_for_the_next_call);
async fn the_last_permit_is_free_for_the_next_call(store: Fixture) {
    let locks = store.manager("one").await;
    for permits in [2, 70] {
        let request = locks.lock(format!("seats:{permits}")).permits(permits);
        let _others = try_join_all((1..permits).map(|_| request.clone().acquire())).await.unwrap();
        assert_no_call_is_skipped(request).await;
    }
}

on_every_store!(a_pool_of_tasks_with_as_many_permits_is_never_busy);
async fn a_pool_of_tasks_with_as_many_permits_is_never_busy(store: Fixture) {
    let request = store.manager("one").await.lock("seats").permits(9);
    try_join_all((0..9).map(|_| tokio::spawn(assert_no_call_is_skipped(request.clone())))).await.unwrap();
}

on_every_store!(a_background_release_comes_before_the_next_call_of_its_runtime);
async fn a_background_release_comes_before_the_next_call_of_its_runtime(store: Fixture) {
    let locks = store.manager("one").await;
    let mut requests =
        vec![locks.lock("a"), locks.lock("a").shared(), locks.lock("a").fenced(), locks.lock_all(["a", "b"])];
    let mut other_permits = Vec::new();
    for permits in [2, 70] {
        let request = locks.lock(format!("seats:{permits}")).permits(permits);
        other_permits.extend(try_join_all((1..permits).map(|_| request.clone().acquire())).await.unwrap());
        requests.push(request);
    }
    for request in requests {
        assert_background_releases_stay_ahead(request).await;
    }
}

on_every_store!(all_keys_are_free_for_the_next_call);
async fn all_keys_are_free_for_the_next_call(store: Fixture) {
    let locks = store.manager("one").await;
    assert_no_call_is_skipped(locks.lock_all(["account:1", "account:2"])).await;
    // These keys are requested in several groups.
    let request = locks.lock_all((0..150).map(|number| format!("item:{number}")));
    for _ in 0..3 {
        let _guard = request.clone().acquire().await.unwrap();
    }
}

on_every_store!(unfinished_once_work_can_start_again);
async fn unfinished_once_work_can_start_again(store: Fixture) {
    let request = store.manager("one").await.lock("job").once(LONG);
    assert_no_call_is_skipped(request.clone()).await;
    request.clone().acquire_once().await.unwrap().complete().await.unwrap();
    let repeated = request.acquire_once().await;
    assert!(matches!(repeated, Err(LockError::AlreadyDone { .. })), "{repeated:?}");
}

#[distributed_lock(key = "catalog", on_busy = skip, locks = locks)]
async fn write_catalog(locks: &LockManager, writes: &mut usize) -> Result<(), LockError> {
    *writes += 1;
    Ok(())
}

on_every_store!(dropped_readers_do_not_make_a_writer_skip);
async fn dropped_readers_do_not_make_a_writer_skip(store: Fixture) {
    let (locks, mut writes) = (store.manager("one").await, 0);
    for readers in 1..=ROUNDS {
        drop(try_join_all((0..readers).map(|_| locks.lock("catalog").shared().acquire())).await.unwrap());
        write_catalog(&locks, &mut writes).await.unwrap();
    }
    assert_eq!(writes, ROUNDS);
}

on_every_store!(a_dropped_writer_does_not_keep_a_reader_out);
async fn a_dropped_writer_does_not_keep_a_reader_out(store: Fixture) {
    let locks = store.manager("one").await;
    for _ in 0..ROUNDS {
        drop(locks.lock("catalog").acquire().await.unwrap());
        locks.lock("catalog").shared().run(async {}).await.unwrap();
    }
}

on_every_store!(blocking_calls_on_a_plain_thread_follow_each_other);
async fn blocking_calls_on_a_plain_thread_follow_each_other(store: Fixture) {
    let locks = store.manager("one").await;
    let calls = thread::spawn(move || {
        for _ in 0..100 {
            let _guard = locks.lock("migrations").blocking_acquire().unwrap();
        }
    });
    spawn_blocking(|| calls.join()).await.unwrap().unwrap();
}

on_every_store!(a_guard_that_another_thread_has_dropped_is_free_for_a_clone);
async fn a_guard_that_another_thread_has_dropped_is_free_for_a_clone(store: Fixture) {
    let locks = store.manager("one").await;
    for _ in 0..ROUNDS {
        let guard = locks.clone().lock("order").acquire().await.unwrap();
        thread::spawn(move || drop(guard)).join().unwrap();
    }
}

on_every_store!(a_cancelled_run_without_a_lock_delay_can_be_retried_at_once);
async fn a_cancelled_run_without_a_lock_delay_can_be_retried_at_once(store: Fixture) {
    let (locks, started) = (store.manager("one").await, Notify::new());
    for _ in 0..ROUNDS {
        let body = async {
            started.notify_one();
            pending::<()>().await;
        };
        tokio::select! {
            result = locks.lock("order").lock_delay(std::time::Duration::ZERO).run(body) => panic!("{result:?}"),
            () = started.notified() => {}
        }
    }
}

on_every_store!(a_guard_of_an_idle_runtime_is_free_for_another_runtime);
async fn a_guard_of_an_idle_runtime_is_free_for_another_runtime(store: Fixture) {
    let locks = store.manager("one").await;
    let calls = spawn_blocking(move || {
        let runtimes = [current_thread(), current_thread()];
        for runtime in runtimes.iter().cycle().take(6) {
            runtime.block_on(async { drop(locks.lock("order").acquire().await.unwrap()) });
        }
    });
    calls.await.unwrap();
}

on_every_store!(a_guard_of_an_ended_runtime_is_free_for_the_next_runtime);
async fn a_guard_of_an_ended_runtime_is_free_for_the_next_runtime(store: Fixture) {
    let locks = store.builder("one").build().unwrap();
    let calls = spawn_blocking(move || {
        // The manager has no other runtime that could adopt the first release.
        for _ in 0..3 {
            current_thread().block_on(async { drop(locks.lock("order").acquire().await.unwrap()) });
        }
    });
    calls.await.unwrap();
}

on_every_store!(at_least_still_keeps_the_key);
async fn at_least_still_keeps_the_key(store: Fixture) {
    let locks = store.manager("one").await;
    drop(locks.lock("job").at_least(LONG / 2).acquire().await.unwrap());
    assert!(locks.lock("job").acquire_or_none().await.unwrap().is_none());
}
