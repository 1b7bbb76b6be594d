use std::{io, pin::pin, time::Duration};

use distlock::{FencingToken, LockError, LockManager};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// How long each term starts new steps. If a step hangs, `max_hold` ends the term at twice this length.
const TERM: Duration = Duration::from_secs(30 * 60);

struct Scheduler {
    scheduled: u64,
}

impl Scheduler {
    async fn run(mut self, locks: LockManager, stop: CancellationToken) -> Result<(), LockError> {
        let mut election = locks.lock("scheduler").max_hold(2 * TERM).election();
        while let Some(term) = stop.run_until_cancelled(election.campaign()).await.transpose()? {
            let step_down = stop.child_token();
            let mut leading = pin!(term.run(async |lease| {
                // Load shared state here, because other instances may have led since the last term.
                while !step_down.is_cancelled() {
                    self.scheduled += schedule_jobs(lease.fencing_token()).await?;
                    // Wrap every wait for work in `run_until_cancelled`, but never the work itself.
                    step_down.run_until_cancelled(wait_for_work()).await;
                }
                Ok(())
            }));
            // The timeout only borrows `leading`, so it does not cancel the current step.
            if timeout(TERM, &mut leading).await.is_err() {
                step_down.cancel();
                leading.await;
            }
        }
        Ok(())
    }
}

/// Takes part in the election. Dropping this future steps down after the current step.
async fn lead(locks: LockManager) -> Result<(), LockError> {
    let stop = CancellationToken::new();
    let task = tokio::spawn(Scheduler { scheduled: 0 }.run(locks, stop.clone()));
    let _stop_on_drop = stop.drop_guard();
    task.await.expect("the scheduler panicked")
}

/// For a program without an HTTP server. Runs until `signal` completes, for example on SIGTERM.
async fn serve(locks: &LockManager, signal: impl Future<Output = ()>) -> Result<(), LockError> {
    let result = tokio::select! {
        result = lead(locks.clone()) => result,
        () = signal => Ok(()),
    };
    // Gives the current step 10 s, then cancels it and releases the key.
    locks.drain(Duration::from_secs(10)).await;
    result
}
