//! The single-flight cache of `docs/deduplication.md`, whose first computation stalls under steady traffic.

use std::{cell::Cell, future::pending};

use distlock::StoreErrorKind;
use tokio::time::sleep;

use super::{MINUTE, SECOND, instances, traffic::Traffic};

include!("../short/cache.rs");

const TRAFFIC: Traffic = Traffic {
    interval: Duration::from_millis(100),
    duration: Duration::from_secs(180),
    timeout: Duration::from_secs(5),
    retries: 1,
};

/// How long the first computation stalls. This is far longer than a request's timeout, but within `max_hold`.
const STALL: Duration = Duration::from_secs(55);

#[derive(Clone, Copy)]
enum AfterStall {
    Returns,
    Hangs,
    Panics,
}

thread_local! {
    static PRICE: Cell<u32> = const { Cell::new(995) };
    static COMPUTATIONS: Cell<usize> = const { Cell::new(0) };
    /// What the next computation does after its stall. Without this, it does not stall.
    static FAULT: Cell<Option<AfterStall>> = const { Cell::new(None) };
}

async fn compute_report(_id: u64) -> String {
    COMPUTATIONS.set(COMPUTATIONS.get() + 1);
    let price = PRICE.get();
    if let Some(fault) = FAULT.take() {
        sleep(STALL).await;
        match fault {
            AfterStall::Returns => {}
            AfterStall::Hangs => pending().await,
            AfterStall::Panics => panic!("a bad row"),
        }
    }
    sleep(SECOND).await;
    price.to_string()
}

async fn request(locks: LockManager) -> bool {
    report(&locks, 7).await.is_ok()
}

/// Checks that requests only fail until the first computation ends, and returns the number of computations.
async fn computations_until_recovery(fault: AfterStall, ends_at: Duration) -> usize {
    FAULT.set(Some(fault));
    let last_failure =
        TRAFFIC.last_failure(&instances(), request).await.expect("the stall fails some requests");
    assert!(last_failure <= ends_at + 2 * SECOND, "a request failed after {last_failure:?}");
    COMPUTATIONS.get()
}

#[tokio::test(start_paused = true)]
async fn a_slow_computation_fills_the_cache_although_its_request_has_timed_out() {
    assert_eq!(computations_until_recovery(AfterStall::Returns, STALL).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_fills_the_cache_once_a_hung_computation_has_reached_max_hold() {
    assert_eq!(computations_until_recovery(AfterStall::Hangs, MINUTE).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_fills_the_cache_after_a_panic() {
    assert_eq!(computations_until_recovery(AfterStall::Panics, STALL).await, 2);
}

#[tokio::test(start_paused = true)]
async fn invalidating_during_the_stall_leaves_no_old_value() {
    for fault in [AfterStall::Returns, AfterStall::Hangs, AfterStall::Panics] {
        let instances = instances();
        PRICE.set(995);
        FAULT.set(Some(fault));
        // This caller has no timeout, so the old price would be stored even without `detach`.
        let first = tokio::spawn(request(instances[0].clone()));
        sleep(SECOND).await;
        PRICE.set(1250);
        let (invalidated, _) =
            tokio::join!(invalidate(&instances[1], 7), TRAFFIC.last_failure(&instances, request));
        assert!(first.is_finished());
        assert_eq!(report(&instances[2], 7).await.unwrap(), "1250");
        invalidated.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn invalidating_during_a_drain_fails_and_leaves_the_old_value() {
    let [draining, other, _] = instances();
    assert_eq!(report(&other, 7).await.unwrap(), "995");
    PRICE.set(1250);
    let _work = draining.lock("work").acquire().await.unwrap();
    let ((), invalidated) = tokio::join!(draining.drain(10 * SECOND), async {
        sleep(SECOND).await;
        invalidate(&draining, 7).await
    });
    let error = invalidated.unwrap_err();
    assert!(
        matches!(&error, LockError::Store { source, .. } if source.kind() == StoreErrorKind::ShutDown),
        "{error}"
    );
    assert_eq!(report(&other, 7).await.unwrap(), "995");
}

#[test]
fn the_example_has_the_recipes_attribute_and_outwaits_it() {
    let example = include_str!("../../../../examples/single_flight.rs");
    let attribute = include_str!("../short/cache.rs").lines().find(|line| line.starts_with("#[")).unwrap();
    assert!(example.contains(&attribute.replace(":{id}", "")), "{attribute}");
    assert!(example.contains(".wait(Duration::from_secs(90)).run(update)"));
}
