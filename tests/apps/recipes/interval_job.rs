//! The interval job of `docs/jobs.md` keeps its interval, and a deployment drops none of its work.

use std::cell::RefCell;

use distlock::{store::MemoryStore, with_manager};
use tokio::time::{Instant, sleep};

include!("short/interval_job.rs");

const SECOND: Duration = Duration::from_secs(1);

/// The number of steps in a run.
const STEPS: usize = 10;

thread_local! {
    /// When each step has ended.
    static SENT: RefCell<Vec<Instant>> = RefCell::default();
}

async fn send_due_emails() -> Result<bool, BoxError> {
    sleep(SECOND).await;
    SENT.with_borrow_mut(|sent| sent.push(Instant::now()));
    Ok(!SENT.with_borrow(Vec::len).is_multiple_of(STEPS))
}

async fn start(store: &MemoryStore) -> LockManager {
    let locks = LockManager::builder().store(store.clone()).build().unwrap();
    with_manager(locks.clone(), async { start_reminders(&locks) }).await;
    locks
}

#[tokio::test(start_paused = true)]
async fn three_instances_start_a_run_60_to_65_seconds_after_the_last_one() {
    let store = MemoryStore::new();
    for _ in 0..3 {
        start(&store).await;
    }
    sleep(600 * SECOND).await;
    let sent = SENT.take();
    assert!(sent.len() >= 8 * STEPS, "{}", sent.len());
    for last_step in (STEPS - 1..sent.len() - 1).step_by(STEPS) {
        let gap = sent[last_step + 1] - SECOND - sent[last_step];
        assert!((60 * SECOND..=65 * SECOND).contains(&gap), "{gap:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_instance_resumes_an_interrupted_run_without_waiting_for_the_interval() {
    let store = MemoryStore::new();
    let old = start(&store).await;
    sleep(5 * SECOND / 2).await;
    start(&store).await;
    old.drain(10 * SECOND).await;
    assert_eq!(SENT.with_borrow(Vec::len), 3);
    sleep(15 * SECOND).await;
    assert_eq!(SENT.with_borrow(Vec::len), STEPS);
}
