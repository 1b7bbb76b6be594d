//! A job with `at_least` fails once, and is retried. `docs/jobs.md` says where that retry belongs.

use std::{cell::Cell, error::Error};

use distlock::{LockManager, distributed_lock};
use tokio::time::sleep;

use super::SECOND;

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

/// Work whose first attempt fails.
fn send(attempts: &Cell<u32>) -> Outcome {
    attempts.set(attempts.get() + 1);
    if attempts.get() == 1 { Err("the mail server is restarting".into()) } else { Ok(()) }
}

async fn with_retry(attempt: impl AsyncFn() -> Outcome) -> Outcome {
    if attempt().await.is_ok() {
        return Ok(());
    }
    sleep(SECOND).await;
    attempt().await
}

#[distributed_lock(key = "reminders", ttl = "50s", at_least = "50s", on_busy = skip, locks = locks)]
async fn job(locks: &LockManager, work: impl Future<Output = Outcome>) -> Outcome {
    work.await
}

#[tokio::test(start_paused = true)]
async fn a_retry_inside_the_lock_repeats_the_work() {
    let (locks, attempts) = (LockManager::in_memory(), Cell::new(0));
    job(&locks, with_retry(async || send(&attempts))).await.unwrap();
    assert_eq!(attempts.get(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_retry_from_outside_is_skipped_and_hides_the_error() {
    let (locks, attempts) = (LockManager::in_memory(), Cell::new(0));
    with_retry(async || job(&locks, async { send(&attempts) }).await).await.unwrap();
    assert_eq!(attempts.get(), 1);
}
