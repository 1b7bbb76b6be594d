//! Runs work that must outlive its caller.

use tokio::runtime::Handle;

use crate::{
    types::error::{StoreError, StoreErrorKind},
    util::sys,
};

/// Runs a future in a separate task of the current runtime, and waits for its output.
///
/// This is for work that other callers depend on too, such as opening a connection. The work continues if this
/// caller is cancelled or is no longer polled.
pub(crate) async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, StoreError>> + Send + 'static,
) -> Result<T, StoreError> {
    // Without a runtime, the work itself fails with a suitable error.
    let Ok(runtime) = Handle::try_current() else { return work.await };
    match sys::spawn(&runtime, work).await {
        Ok(output) => output,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(StoreError::new(StoreErrorKind::Unreachable, "the tokio runtime is shutting down")),
    }
}
