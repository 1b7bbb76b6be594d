//! Runs a future for a synchronous caller.
//!
//! The future is spawned as a task, and the caller blocks until the output arrives. The future cannot run on
//! the caller's thread, because the connection and the lease's keeper need a runtime that keeps running after
//! the call returns.

use std::{
    panic::{AssertUnwindSafe, resume_unwind},
    sync::{Arc, mpsc},
    time::Duration,
};

use futures_util::FutureExt;
use tokio::{runtime::Handle, sync::oneshot};

use crate::{
    runtime::background_runtime,
    types::error::{StoreError, StoreErrorKind},
    util::sync::Mutex,
};

/// How long the chosen runtime has to start the task. A current-thread runtime might not be driven by any
/// thread.
const START_TIMEOUT: Duration = Duration::from_millis(200);

/// Runs a future on the `chosen` runtime, and blocks until it completes. Falls back to the background runtime
/// if `chosen` is `None`, has shut down or is not being driven.
///
/// # Errors
/// Fails if the background thread cannot be started.
///
/// # Panics
/// Panics in an async context, before running anything. Also propagates a panic of the future.
#[track_caller]
pub(crate) fn block_on<F>(chosen: Option<&Handle>, make: impl Fn() -> F) -> Result<F::Output, StoreError>
where
    F: Future<Output: Send> + Send + 'static,
{
    panic_in_async_context();
    if let Some(output) = chosen.and_then(|runtime| run_on(runtime, START_TIMEOUT, make())) {
        return Ok(output);
    }
    run_on(&background_runtime()?, Duration::MAX, make())
        .ok_or_else(|| StoreError::new(StoreErrorKind::ShutDown, "the background thread has exited"))
}

/// Spawns a future, and blocks until it completes or `limit` has elapsed. Unlike [`block_on`], this also works while the
/// caller's runtime shuts down.
pub(crate) fn wait_at_most(limit: Duration, runtime: &Handle, future: impl Future + Send + 'static) {
    let (finished, on_finished) = mpsc::channel();
    runtime.spawn(future.map(move |_| finished.send(())));
    _ = on_finished.recv_timeout(limit);
}

/// Returns the future's output, or `None` if the runtime shuts down first or does not start the task in time.
/// After `None`, the future is never polled again.
fn run_on<F>(runtime: &Handle, start_timeout: Duration, future: F) -> Option<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    // The task takes the future when it starts, and this thread takes it on timeout. Whichever is first wins.
    let unstarted = Arc::new(Mutex::new(Some(future)));
    let offered = Arc::clone(&unstarted);
    let (send, output) = mpsc::channel();
    runtime.spawn(async move {
        let future = offered.lock().take()?;
        send.send(AssertUnwindSafe(future).catch_unwind().await).ok()
    });
    let result = match output.recv_timeout(start_timeout) {
        Ok(result) => result,
        Err(_) if unstarted.lock().take().is_some() => return None,
        Err(_) => output.recv().ok()?,
    };
    Some(result.unwrap_or_else(|panic| resume_unwind(panic)))
}

/// Panics if the current thread must not block, as tokio's `blocking_lock` does.
#[track_caller]
fn panic_in_async_context() {
    let (send, output) = oneshot::channel();
    let _ = send.send(());
    let _ = output.blocking_recv();
}
