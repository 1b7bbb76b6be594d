//! The gauges return to zero, regardless of how calls and guards end.

use std::{future::pending, time::Duration};

use distlock::LockManager;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::{
    runtime::Builder,
    time::{sleep, timeout},
};

use crate::text::value;

const SECOND: Duration = Duration::from_secs(1);

/// Runs `scenario` with a paused clock, and passes it a function that reads a series from the exporter.
pub(crate) fn with_exporter(scenario: impl AsyncFnOnce(&dyn Fn(&str) -> Option<f64>)) {
    let recorder = PrometheusBuilder::new().build_recorder();
    let handle = recorder.handle();
    metrics::with_local_recorder(&recorder, || {
        let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(scenario(&|series| value(&handle.render(), series)));
    });
}

#[test]
fn held_and_waiting_follow_guards_and_calls_that_are_dropped() {
    with_exporter(async |read| {
        let held = || read("distlock_held{template=\"dropped\"}");
        let waiting = || read("distlock_waiting{template=\"dropped\"}");
        let locks = LockManager::in_memory();
        let lock = || locks.lock("k").template("dropped").wait_forever();
        let guard = lock().acquire().await.unwrap();
        assert_eq!((held(), waiting()), (Some(1.0), Some(0.0)));
        let waits = tokio::spawn(lock().acquire());
        sleep(SECOND).await;
        assert_eq!((held(), waiting()), (Some(1.0), Some(1.0)));
        waits.abort();
        waits.await.unwrap_err();
        assert_eq!((held(), waiting()), (Some(1.0), Some(0.0)));
        drop(guard);
        assert_eq!((held(), waiting()), (Some(0.0), Some(0.0)));
        timeout(SECOND, lock().run(pending::<()>())).await.unwrap_err();
        assert_eq!((held(), waiting()), (Some(0.0), Some(0.0)));
    });
}

#[test]
fn only_the_leader_counts_as_held() {
    with_exporter(async |read| {
        let locks = LockManager::in_memory();
        // All candidates share this exporter, so their templates stand in for the label of each instance.
        let [first, _second] = ["first", "second"].map(|template| {
            tokio::spawn(locks.lock("relay").template(template).election().run(async |_, stop| {
                stop.cancelled().await;
                std::io::Result::Ok(())
            }))
        });
        let held = |template| read(&format!("distlock_held{{template=\"{template}\"}}")).unwrap_or(0.0);
        sleep(SECOND).await;
        assert_eq!((held("first"), held("second")), (1.0, 0.0));
        first.abort();
        sleep(SECOND).await;
        assert_eq!((held("first"), held("second")), (0.0, 1.0));
    });
}

#[test]
fn a_panic_ends_what_is_held() {
    with_exporter(async |read| {
        let locks = LockManager::in_memory();
        let panics = locks.lock("k").template("panic").run(async { panic!("as the test wants") });
        tokio::spawn(panics).await.unwrap_err();
        assert_eq!(read("distlock_held{template=\"panic\"}"), Some(0.0));
    });
}

#[test]
fn a_drain_ends_what_is_held_and_what_waits() {
    with_exporter(async |read| {
        let locks = LockManager::in_memory();
        let lock = locks.lock("k").template("drain").wait_forever();
        let bodies = [(); 3].map(|()| tokio::spawn(lock.clone().run(pending::<()>())));
        sleep(SECOND).await;
        assert_eq!(read("distlock_held{template=\"drain\"}"), Some(1.0));
        assert_eq!(read("distlock_waiting{template=\"drain\"}"), Some(2.0));
        locks.drain(SECOND).await;
        for body in bodies {
            body.await.unwrap().unwrap_err();
        }
        assert_eq!(read("distlock_held{template=\"drain\"}"), Some(0.0));
        assert_eq!(read("distlock_waiting{template=\"drain\"}"), Some(0.0));
        assert_eq!(read("distlock_lost_total{template=\"drain\",reason=\"shutdown\"}"), Some(1.0));
    });
}

#[test]
fn a_recorder_that_is_installed_late_is_told_the_number() {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let locks = LockManager::in_memory();
    let lock = || locks.lock("k").template("late");
    let first = runtime.block_on(lock().acquire()).unwrap();
    with_exporter(async |read| {
        drop(first);
        assert_eq!(read("distlock_held{template=\"late\"}"), Some(0.0), "not below zero");
    });
}

#[test]
fn renewals_and_losses_are_counted_with_their_reason() {
    with_exporter(async |read| {
        let locks = LockManager::in_memory();
        let lock = locks.lock("k").template("lost").ttl(SECOND * 3).max_hold(SECOND * 10);
        lock.run(pending::<()>()).await.unwrap_err();
        let renewals = read("distlock_renewals_total{template=\"lost\"}").unwrap();
        assert!((9.0..=10.0).contains(&renewals), "{renewals}");
        assert_eq!(read("distlock_lost_total{template=\"lost\",reason=\"max_hold\"}"), Some(1.0));
    });
}

#[test]
fn each_key_of_a_list_and_each_permit_counts_as_held() {
    with_exporter(async |read| {
        let locks = LockManager::in_memory();
        let permit = locks.lock("k").permits(2);
        let mut guards = Vec::new();
        for lock in [locks.lock_all(["a", "b"]), permit.clone(), permit] {
            guards.push(lock.template("kinds").acquire().await.unwrap());
        }
        assert_eq!(read("distlock_held{template=\"kinds\"}"), Some(4.0));
        drop(guards);
        assert_eq!(read("distlock_held{template=\"kinds\"}"), Some(0.0));
    });
}

#[test]
fn a_success_that_a_drain_has_stopped_is_counted_as_not_recorded() {
    with_exporter(async |read| {
        let locks = LockManager::in_memory();
        let work = async {
            sleep(SECOND).await;
            distlock::fail_if_draining().unwrap_err();
            std::io::Result::Ok(())
        };
        let job = locks.lock("k").template("stopped").once(SECOND * 9).run_once(work);
        let (result, ()) = tokio::join!(job, async {
            sleep(SECOND / 2).await;
            locks.drain(SECOND * 9).await;
        });
        result.unwrap().unwrap();
        assert_eq!(read("distlock_not_marked_total{template=\"stopped\"}"), Some(1.0));
    });
}

#[test]
fn work_that_is_done_already_and_work_without_a_note_are_counted() {
    with_exporter(async |read| {
        let locks = LockManager::in_memory();
        let lock = || locks.lock("k").template("once").once(SECOND * 9).wait(SECOND).max_hold(SECOND);
        let late = lock().acquire_once().await.unwrap();
        sleep(SECOND * 2).await;
        late.complete().await.unwrap_err();
        assert_eq!(read("distlock_not_marked_total{template=\"once\"}"), Some(1.0));
        lock().acquire_once().await.unwrap().complete().await.unwrap();
        lock().acquire_once().await.unwrap_err();
        assert_eq!(read("distlock_already_done_total{template=\"once\"}"), Some(1.0));
        assert_eq!(read("distlock_held{template=\"once\"}"), Some(0.0));
    });
}
