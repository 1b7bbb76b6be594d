use std::{future::Future, panic::AssertUnwindSafe, time::Duration};

use distlock::LockManager;
use futures_util::FutureExt;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

async fn run_jobs(locks: LockManager) -> Result<(), BoxError> {
    tokio::select! {
        result = restart_on_panic("nightly", run_schedule) => result,
        () = restart_on_panic("reminders", every_minute) => Ok(()),
        // An election catches its leader's panics itself.
        result = lead(locks) => result,
    }
}

async fn restart_on_panic<F: Future>(job: &str, start_loop: impl Fn() -> F) -> F::Output {
    loop {
        if let Ok(output) = AssertUnwindSafe(async { start_loop().await }).catch_unwind().await {
            return output;
        }
        tracing::error!(job, "job panicked; restarting its loop in 30 s");
        tokio::time::sleep(Duration::from_secs(30)).await;
    }
}
