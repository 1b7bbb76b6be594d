//! The library's background runtime.

use std::{future::pending, io, process, sync::Arc, thread};

use tokio::runtime::{Builder, Handle, Runtime};

use crate::{types::error::StoreError, util::sync::Mutex};

/// The background runtime, and the ID of the process that started it. A forked child does not inherit the
/// thread, and starts its own.
static BACKGROUND_RUNTIME: Mutex<Option<(u32, Handle)>> = Mutex::new(None);

/// Returns the process-wide background runtime, and starts its thread on first use.
///
/// It runs renewals, overdue releases, and blocking calls whose manager has no usable runtime.
///
/// # Errors
/// Returns a transient error if the process is out of threads or descriptors. The next call tries again.
pub(crate) fn background_runtime() -> Result<Handle, StoreError> {
    let mut background = BACKGROUND_RUNTIME.lock();
    if let Some((process, runtime)) = &*background
        && *process == process::id()
    {
        return Ok(runtime.clone());
    }
    let handle = start().map_err(StoreError::no_thread)?;
    *background = Some((process::id(), handle.clone()));
    Ok(handle)
}

fn start() -> io::Result<Handle> {
    let runtime = Arc::new(current_thread_runtime()?);
    let driven = Arc::clone(&runtime);
    let thread = thread::Builder::new().name("distlock".to_owned());
    if let Err(error) = thread.spawn(move || driven.block_on(pending::<()>())) {
        // Dropping a runtime would panic in the caller's task.
        if let Some(runtime) = Arc::into_inner(runtime) {
            runtime.shutdown_background();
        }
        return Err(error);
    }
    Ok(runtime.handle().clone())
}

/// Builds a current-thread runtime with I/O and timers.
///
/// # Errors
/// Fails if the process is out of descriptors.
pub fn current_thread_runtime() -> io::Result<Runtime> {
    // A process's first runtime opens six descriptors, and tokio panics if it cannot open the two for signals.
    #[cfg(unix)]
    drop([io::pipe()?, io::pipe()?, io::pipe()?]);
    Builder::new_current_thread().enable_all().build()
}
