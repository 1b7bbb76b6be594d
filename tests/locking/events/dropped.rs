//! The event for a locked function that is dropped in the middle of its work.

use std::{future::pending, time::Duration};

use distlock::{LockError, LockManager, distributed_lock};
use tokio::time::{sleep, timeout};
use tracing::Level;

use super::{
    recorder::{Record, Recorder},
    run_paused,
};

const SECOND: Duration = Duration::from_secs(1);

#[distributed_lock(key = "plain:{id}", wait = "1m", max_hold = "5s", locks = locks)]
async fn plain(locks: LockManager, id: u32, work: impl Future<Output = ()>) -> Result<(), LockError> {
    work.await;
    Ok(())
}

#[distributed_lock(key = "outer", locks = locks)]
#[distributed_lock(key = "inner", on_lost = finish, locks = locks)]
async fn stacked(locks: &LockManager) -> Result<(), LockError> {
    pending().await
}

#[distributed_lock(key = "detached", detach, locks = locks)]
async fn detached(locks: LockManager) -> Result<(), LockError> {
    sleep(2 * SECOND).await;
    Ok(())
}

fn dropped_in(scenario: impl AsyncFnOnce(LockManager)) -> Vec<Record> {
    let (recorder, _guard) = Recorder::start();
    run_paused(scenario(LockManager::in_memory()));
    recorder.events("locked function was dropped before it finished")
}

fn keys(events: &[Record]) -> Vec<&str> {
    events.iter().map(|event| event.field("key")).collect()
}

#[test]
fn a_dropped_function_is_logged_with_its_key_and_template() {
    let events = dropped_in(async |locks| {
        timeout(SECOND, plain(locks, 42, pending())).await.unwrap_err();
    });
    assert_eq!(keys(&events), ["plain:42"]);
    assert_eq!((events[0].level, events[0].field("template")), (Level::INFO, "plain:{id}"));
}

#[test]
fn each_attribute_of_a_dropped_function_is_logged() {
    let events = dropped_in(async |locks| {
        timeout(SECOND, stacked(&locks)).await.unwrap_err();
    });
    assert_eq!(keys(&events), ["inner", "outer"]);
}

#[test]
fn a_detached_function_is_only_logged_if_its_runtime_ends_first() {
    for (time_left, expected) in [(Duration::ZERO, 1), (2 * SECOND, 0)] {
        let events = dropped_in(async |locks| {
            timeout(SECOND, detached(locks)).await.unwrap_err();
            sleep(time_left).await;
        });
        assert_eq!(events.len(), expected);
    }
}

#[test]
fn a_function_that_returns_loses_its_lock_panics_or_never_starts_is_not_logged() {
    let events = dropped_in(async |locks| {
        plain(locks.clone(), 1, sleep(SECOND)).await.unwrap();
        plain(locks.clone(), 2, pending()).await.unwrap_err();
        let panics = async {
            sleep(SECOND).await;
            panic!("as the test wants");
        };
        tokio::spawn(plain(locks.clone(), 3, panics)).await.unwrap_err();
        let _held = locks.lock("plain:4").acquire().await.unwrap();
        timeout(SECOND, plain(locks, 4, pending())).await.unwrap_err();
    });
    assert_eq!(keys(&events), [""; 0]);
}

#[test]
fn a_dropped_run_of_a_guard_is_not_logged() {
    let events = dropped_in(async |locks| {
        let guard = locks.lock("stream").acquire().await.unwrap();
        timeout(SECOND, guard.run(pending::<()>())).await.unwrap_err();
    });
    assert_eq!(keys(&events), [""; 0]);
}
