//! The attribute's `detach`: runs a locked function in a separate task, so that it outlives its caller.

use std::panic::{AssertUnwindSafe, resume_unwind};

use futures_util::FutureExt;
use tokio::{runtime::Handle, sync::oneshot};
use tracing::Instrument;

use super::{LockGuard, call_chain};
use crate::{
    manager::inherit_manager,
    telemetry::{self, events},
    types::{
        error::{LockError, LostReason},
        key::Key,
        options::misuse,
    },
    util::sys,
};

/// The caller's side of a detached function. The guard itself moves into the task, so a drain waits for the
/// task as it does for any other holder.
pub struct Detached(Key);

impl Detached {
    /// Prepares to detach the function that runs under `guard`.
    pub fn new(guard: &LockGuard) -> Self {
        Self(guard.lease.key.clone())
    }

    /// Spawns `locked`, which owns the guard, and returns a future for its outcome. That future resumes a
    /// panic of the task, and dropping it does not affect the task.
    ///
    /// The task is spawned before this method returns, so the caller cannot be cancelled between the grant
    /// and the spawn.
    ///
    /// # Errors
    /// The future fails if the lock is lost, or if the runtime shuts down before the task has finished.
    pub fn spawn<T, F>(self, locked: F) -> impl Future<Output = Result<T, LockError>> + Send
    where
        T: Send + 'static,
        F: Future<Output = Result<T, LockError>> + Send + 'static,
    {
        let Self(key) = self;
        // Unlike a `JoinHandle`, a channel lets the task see that its caller is gone.
        let (caller, outcome) = oneshot::channel();
        let name = key.name().to_owned();
        // Boxed, so that the wrappers below do not each hold a copy of a large future.
        let locked = AssertUnwindSafe(call_chain::inherit(Box::pin(locked))).catch_unwind();
        let task = async move {
            match caller.send(locked.await) {
                Err(Err(_panic)) => events::detached_function_panicked(&key),
                Err(Ok(Ok(_value))) => events::detached_result_discarded(&key),
                // A lost lock has already been reported.
                Ok(()) | Err(Ok(Err(_))) => {}
            }
        };
        let task = telemetry::with_current_subscriber(inherit_manager(task).in_current_span());
        let spawned = Handle::try_current().map(|runtime| drop(sys::spawn(&runtime, task)));
        async move {
            if let Err(error) = spawned {
                let reason =
                    format!("`detach` needs a tokio runtime ({error}); await the call in a tokio task");
                return Err(misuse(&name, reason));
            }
            match outcome.await {
                Ok(outcome) => outcome.unwrap_or_else(|panic| resume_unwind(panic)),
                // The runtime has shut down and dropped the task.
                Err(_) => Err(LockError::Lost { key: name, reason: LostReason::Shutdown, cause: None }),
            }
        }
    }
}
