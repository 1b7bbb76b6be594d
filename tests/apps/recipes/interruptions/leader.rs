//! A leader finishes its step when its term ends, unless the step hangs or the lease is lost.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use distlock::{LostReason, MemoryStore, testing::TestLocks};
use tokio::time::{Instant, sleep, sleep_until};

use super::{SECOND, instance};
use crate::recipes::other_service::{self, LATENCY, counts};

include!("../short/leader.rs");

const MAX_HOLD: Duration = TERM.saturating_mul(2);

thread_local! {
    /// The fencing tokens of the terms that have started a step.
    static TERMS: RefCell<BTreeSet<u64>> = RefCell::default();
    /// When input arrives. From then on, there is always work.
    static INPUT_AT: Cell<Instant> = Cell::new(Instant::now());
}

async fn schedule_jobs(token: Option<FencingToken>) -> io::Result<u64> {
    TERMS.with_borrow_mut(|terms| terms.insert(token.unwrap().value()));
    other_service::request().await;
    Ok(1)
}

async fn wait_for_work() {
    sleep_until(INPUT_AT.get()).await;
}

fn terms() -> usize {
    TERMS.with_borrow(BTreeSet::len)
}

#[track_caller]
fn assert_no_step_was_cancelled() {
    let counts = counts();
    assert_eq!((counts.delivered + counts.running, counts.peak), (counts.received, 1), "{counts:?}");
}

fn start_two_candidates() {
    let store = MemoryStore::new();
    for _ in 0..2 {
        tokio::spawn(lead(instance(&store)));
    }
}

#[tokio::test(start_paused = true)]
async fn twenty_shutdowns_cancel_no_step() {
    let store = MemoryStore::new();
    for seconds in 1..=20 {
        serve(&instance(&store), sleep(seconds * SECOND)).await.unwrap();
    }
    assert_eq!(terms(), 20);
    assert_no_step_was_cancelled();
}

#[tokio::test(start_paused = true)]
async fn twenty_full_terms_cancel_no_step() {
    start_two_candidates();
    sleep(20 * (TERM + LATENCY) + SECOND / 2).await;
    assert_no_step_was_cancelled();
    assert_eq!(terms(), 21);
}

#[tokio::test(start_paused = true)]
async fn input_that_arrives_just_before_max_hold_is_handled_in_a_later_term() {
    INPUT_AT.set(Instant::now() + MAX_HOLD - SECOND);
    start_two_candidates();
    sleep(MAX_HOLD + 2 * LATENCY).await;
    assert!(counts().delivered > 2);
    assert_no_step_was_cancelled();
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_waits_for_input_steps_down_at_once() {
    let (store, start) = (MemoryStore::new(), Instant::now());
    INPUT_AT.set(start + MAX_HOLD);
    serve(&instance(&store), sleep(60 * SECOND)).await.unwrap();
    assert_eq!((start.elapsed().as_secs(), counts().delivered), (60, 1));
    assert!(instance(&store).inspect("scheduler").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_hung_step_is_cancelled_at_max_hold() {
    other_service::set_hangs(true);
    start_two_candidates();
    sleep_until(Instant::now() + MAX_HOLD - SECOND).await;
    assert_eq!(terms(), 1);
    other_service::set_hangs(false);
    sleep(LATENCY + 2 * SECOND).await;
    assert_eq!((terms(), counts().delivered), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_hung_step_is_cancelled_after_the_grace_period() {
    other_service::set_hangs(true);
    let (store, start) = (MemoryStore::new(), Instant::now());
    serve(&instance(&store), sleep(SECOND)).await.unwrap();
    assert_eq!(start.elapsed().as_secs(), 11);
    assert!(instance(&store).inspect("scheduler").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_cancels_the_step() {
    let locks = TestLocks::new();
    tokio::spawn(lead(locks.manager().clone()));
    sleep(2 * SECOND).await;
    locks.lose("scheduler", LostReason::Expired);
    // The first step would have finished by now, and that of the next term has not.
    sleep_until(Instant::now() + LATENCY - SECOND).await;
    assert_eq!((terms(), counts().delivered), (2, 0));
}

#[test]
fn the_example_and_the_rustdoc_end_their_terms_like_the_recipe() {
    let copies = [
        include_str!("../short/leader.rs"),
        include_str!("../../../../examples/leader.rs"),
        include_str!("../../../../distlock-core/src/election/mod.rs"),
    ];
    for code in [
        ".max_hold(2 * TERM)",
        "let step_down = stop.child_token();",
        "while !step_down.is_cancelled() {",
        "step_down.run_until_cancelled(",
        "if timeout(TERM, &mut leading).await.is_err() {",
        "step_down.cancel();",
        "leading.await;",
    ] {
        assert_eq!(copies.map(|copy| copy.contains(code)), [true; 3], "{code}");
    }
}
