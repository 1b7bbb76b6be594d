//! The thread that renews leases.

use std::{thread, time::Duration};

use distlock::{LockError, LockManager, StoreErrorKind};
use test_support::eventually;

use super::{
    Child, LONG, NO_DESCRIPTOR, NO_THREAD, Shortage, TIMEOUT, assert_transient, builder, number_of_threads,
};

const SHORT_TTL: Duration = Duration::from_secs(3);

/// Runs a job that blocks its runtime, while another manager waits for its key for more than two TTLs.
async fn assert_blocking_job_keeps_its_key(locks: &LockManager, url: &str) {
    let (rival, wait) = (builder(url).build().unwrap(), SHORT_TTL * 7 / 3);
    let contend = move || rival.lock("job").wait(wait).blocking_acquire().map(drop);
    let job = async { thread::spawn(contend).join().unwrap() };
    let outcome = locks.lock("job").ttl(SHORT_TTL).wait(TIMEOUT).run(job).await;
    assert!(matches!(outcome, Ok(Err(LockError::Busy { .. }))), "{outcome:?}");
}

in_child_on!(redis: a_connected_manager_renews_in_the_background_after_a_first_lock_without_descriptors);
async fn a_connected_manager_renews_in_the_background_after_a_first_lock_without_descriptors(url: &str) {
    let locks = builder(url).connect().await.unwrap();
    let shortage = Shortage::of_descriptors(0);
    locks.lock("first").run(async {}).await.unwrap();
    drop(shortage);
    assert_blocking_job_keeps_its_key(&locks, url).await;
}

in_child_on!(redis, postgres, file: a_connected_manager_needs_no_new_thread);
async fn a_connected_manager_needs_no_new_thread(url: &str) {
    let locks = builder(url).connect().await.unwrap();
    let shortage = Shortage::of_threads();
    locks.lock("first").run(async {}).await.unwrap();
    drop(shortage);
    assert_blocking_job_keeps_its_key(&locks, url).await;
}

in_child_on!(redis, postgres, file: a_built_manager_renews_in_the_background_after_failing_for_lack_of_descriptors);
async fn a_built_manager_renews_in_the_background_after_failing_for_lack_of_descriptors(url: &str) {
    let locks = builder(url).build().unwrap();
    for spare in 0.. {
        let _shortage = Shortage::of_descriptors(spare);
        let outcome = locks.lock(format!("first:{spare}")).run(async {}).await;
        if outcome.is_ok() {
            assert!(spare > 0);
            break;
        }
        assert_transient(&outcome, NO_DESCRIPTOR);
    }
    assert_blocking_job_keeps_its_key(&locks, url).await;
}

in_child_on!(redis, postgres, file: a_built_manager_renews_in_the_background_after_failing_for_lack_of_threads);
async fn a_built_manager_renews_in_the_background_after_failing_for_lack_of_threads(url: &str) {
    let locks = builder(url).build().unwrap();
    let shortage = Shortage::of_threads();
    assert_transient(&locks.lock("first").run(async {}).await, NO_THREAD);
    drop(shortage);
    assert_blocking_job_keeps_its_key(&locks, url).await;
}

in_child_on!(redis, postgres, file: connect_names_the_cause_and_succeeds_later);
async fn connect_names_the_cause_and_succeeds_later(url: &str) {
    for (begin, cause) in Shortage::kinds() {
        let _shortage = begin();
        let connected = builder(url).connect().await;
        assert_transient(&connected, "failed to start the background thread");
        assert_transient(&connected, cause);
    }
    builder(url).connect().await.unwrap().lock("k").run(async {}).await.unwrap();
}

in_child_on!(redis, postgres, file: build_starts_no_thread);
async fn build_starts_no_thread(url: &str) {
    let before = number_of_threads();
    let locks = builder(url).build().unwrap();
    assert_eq!(number_of_threads(), before);
    locks.lock("k").run(async {}).await.unwrap();
    assert!(number_of_threads() > before);
}

in_child_on!(redis, postgres, file: an_unused_manager_shuts_down);
async fn an_unused_manager_shuts_down(url: &str) {
    for (begin, _) in Shortage::kinds() {
        let (drained, shut_down) = (builder(url).build().unwrap(), builder(url).build().unwrap());
        let _shortage = begin();
        drained.drain(LONG).await;
        shut_down.shutdown().await;
        for locks in [drained, shut_down] {
            let later = locks.lock("k").acquire().await;
            let Err(LockError::Store { source, .. }) = &later else { panic!("{later:?}") };
            assert_eq!(source.kind(), StoreErrorKind::ShutDown, "{source}");
        }
    }
}

in_child_on!(redis, postgres, file: a_dropped_guard_and_a_drain_release_their_keys);
async fn a_dropped_guard_and_a_drain_release_their_keys(url: &str) {
    let observer = builder(url).connect().await.unwrap();
    for (begin, _) in Shortage::kinds() {
        let locks = builder(url).connect().await.unwrap();
        let dropped = locks.lock("dropped").acquire().await.unwrap();
        let kept = locks.lock("kept").acquire().await.unwrap();
        assert!(observer.inspect("kept").await.unwrap().is_some());
        let shortage = begin();
        drop(dropped);
        locks.drain(Duration::ZERO).await;
        assert!(!kept.is_held());
        drop(shortage);
        for key in ["dropped", "kept"] {
            eventually(TIMEOUT, async || observer.inspect(key).await.unwrap().is_none()).await;
        }
    }
}

#[test]
fn a_blocking_call_without_a_runtime_fails_with_a_transient_error() {
    if Child::url().is_none() {
        let test =
            concat!(module_path!(), "::a_blocking_call_without_a_runtime_fails_with_a_transient_error");
        return Child::unprivileged().run(test, "memory://");
    }
    let locks = LockManager::in_memory();
    let shortage = Shortage::of_threads();
    let outcome = locks.lock("k").blocking_acquire();
    drop(shortage);
    assert_transient(&outcome, NO_THREAD);
}

/// The background runtime is then the process's first, for which tokio opens further descriptors.
#[test]
fn a_blocking_call_without_a_runtime_does_not_panic_with_any_number_of_spare_descriptors() {
    if Child::url().is_none() {
        let test = concat!(
            module_path!(),
            "::a_blocking_call_without_a_runtime_does_not_panic_with_any_number_of_spare_descriptors"
        );
        return Child::unprivileged().run(test, "memory://");
    }
    let locks = LockManager::in_memory();
    for spare in 0.. {
        let _shortage = Shortage::of_descriptors(spare);
        match locks.lock("k").blocking_acquire() {
            Ok(guard) => return guard.blocking_release().unwrap(),
            failed => assert_transient(&failed, NO_DESCRIPTOR),
        }
    }
}
