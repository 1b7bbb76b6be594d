use std::{error::Error, future::Future, panic::AssertUnwindSafe, time::Duration};

use distlock::LockManager;
use futures_util::FutureExt;
use tokio::signal::unix::{SignalKind, signal};

async fn run_worker(
    locks: LockManager,
    jobs: impl Future<Output = Result<(), Box<dyn Error + Send + Sync>>>,
) -> Result<(), Box<dyn Error>> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut ctrl_c = signal(SignalKind::interrupt())?;
    let result = tokio::select! {
        result = AssertUnwindSafe(jobs).catch_unwind() => result.unwrap_or_else(|_| Err("a job panicked".into())),
        _ = sigterm.recv() => Ok(()),
        _ = ctrl_c.recv() => Ok(()),
    };
    // Gives the current runs and steps 10 s, then cancels them and releases their keys.
    locks.drain(Duration::from_secs(10)).await;
    result.map_err(|error| error as Box<dyn Error>)
}
