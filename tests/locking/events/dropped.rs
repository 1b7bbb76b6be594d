//! The events for a locked function or a request that is dropped in the middle of its work.

use std::{future::pending, time::Duration};

use axum::{Router, body::Body, extract::Request, routing::get};
use distlock::{DetachLayer, LockError, LockManager, distributed_lock};
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tracing::Level;

use super::{
    recorder::{Record, Recorder},
    run_paused,
};

const SECOND: Duration = Duration::from_secs(1);

#[distributed_lock(key = "plain:{id}", wait = "1m", max_hold = "4s", locks = locks)]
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

#[distributed_lock(key = "no-delay", lock_delay = 0, locks = locks)]
async fn without_delay(locks: &LockManager) -> Result<(), LockError> {
    pending().await
}

const DROPPED: &str = "locked function was dropped before it finished";
const DELAYED: &str = "locked function was dropped before it finished; `lock_delay` keeps its key locked, so that its writes can land";

/// Returns the events for functions with a delay, and then those for functions without one.
fn dropped_in(scenario: impl AsyncFnOnce(LockManager)) -> Vec<Record> {
    let (recorder, _guard) = Recorder::start();
    run_paused(scenario(LockManager::in_memory()));
    [DELAYED, DROPPED].into_iter().flat_map(|message| recorder.events(message)).collect()
}

fn keys(events: &[Record]) -> Vec<&str> {
    events.iter().map(|event| event.field("key")).collect()
}

#[test]
fn a_dropped_function_is_logged_with_its_key_template_and_delay() {
    let events = dropped_in(async |locks| {
        timeout(SECOND, plain(locks, 42, pending())).await.unwrap_err();
    });
    assert_eq!(keys(&events), ["plain:42"]);
    assert_eq!((events[0].level, events[0].field("template")), (Level::INFO, "plain:{id}"));
    // The rest of `max_hold` is shorter than the default.
    assert_eq!(events[0].field("delay"), "3.0");
}

#[test]
fn a_dropped_function_without_a_delay_is_logged_too() {
    let events = dropped_in(async |locks| {
        timeout(SECOND, without_delay(&locks)).await.unwrap_err();
    });
    assert_eq!(keys(&events), ["no-delay"]);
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
fn a_dropped_run_of_a_guard_is_only_logged_if_it_has_a_delay() {
    let events = dropped_in(async |locks| {
        for request in [locks.lock("stream").permits(2), locks.lock("order")] {
            let guard = request.acquire().await.unwrap();
            timeout(SECOND, guard.run(pending::<()>())).await.unwrap_err();
        }
    });
    assert_eq!(keys(&events), ["order"]);
}

#[test]
fn a_request_that_exceeds_the_limit_of_its_detach_layer_is_logged() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async {
        let layer = DetachLayer::new(LockManager::in_memory()).handler_timeout(7 * SECOND);
        let router = Router::new().route("/", get(pending::<()>)).layer(layer);
        router.oneshot(Request::new(Body::empty())).await.unwrap();
    });
    let events =
        recorder.events("request behind `DetachLayer` exceeded its `handler_timeout` and was cancelled");
    let [event] = &events[..] else { panic!("{} events", events.len()) };
    assert_eq!((event.level, event.field("timeout")), (Level::WARN, "7.0"));
}
