//! Acquires a guard for work that runs once.

use super::{LockRequest, fail};
use crate::{guard::LockGuard, types::error::LockError};

impl LockRequest {
    /// Acquires the lock for a request with [`once`](Self::once), unless the work has already completed.
    ///
    /// **Call [`LockGuard::complete`] after the work has succeeded.** If you release or drop the guard instead, nothing is
    /// recorded, and the next caller runs the work again. [`run_once`](Self::run_once) makes that choice for you, and also
    /// cancels the work if the lock is lost.
    ///
    /// # Errors
    /// - [`LockError::AlreadyDone`] if the work has already completed.
    /// - [`LockError::Config`] if the request does not use `once`.
    /// - Otherwise the same as [`acquire`](Self::acquire) without `once`.
    ///
    /// # Cancel safety
    /// The same as [`acquire`](Self::acquire).
    ///
    /// # Examples
    /// ```
    /// # extern crate distlock_core as distlock;
    /// # use std::time::Duration;
    /// # async fn send_report() -> std::io::Result<()> { Ok(()) }
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let manager = distlock::LockManager::in_memory();
    /// let report = manager.lock("report:monday").once(Duration::from_secs(3600));
    /// let guard = report.clone().acquire_once().await?;
    /// guard.run(send_report()).await??; // an error drops the guard, and records nothing
    /// guard.complete().await?;
    /// assert!(matches!(report.acquire_once().await, Err(distlock::LockError::AlreadyDone { .. })));
    /// # Ok(()) }
    /// # let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    /// # runtime.block_on(example()).unwrap();
    /// ```
    pub async fn acquire_once(self) -> Result<LockGuard, LockError> {
        if self.options.once.is_none() {
            return fail(self.reject("`acquire_once` requires a window; call `.once(window)` first")).await;
        }
        self.acquiring().await
    }

    /// Acquires the lock like [`acquire_once`](Self::acquire_once), but blocks the current thread, as
    /// [`blocking_acquire`](Self::blocking_acquire) does.
    ///
    /// Call [`LockGuard::blocking_complete`] after the work has succeeded.
    ///
    /// # Errors
    /// The same as [`acquire_once`](Self::acquire_once).
    ///
    /// # Panics
    /// Panics if called in an asynchronous context, where blocking would stall other tasks.
    ///
    /// # Examples
    /// ```
    /// # extern crate distlock_core as distlock;
    /// # use std::time::Duration;
    /// # fn send_report() -> std::io::Result<()> { Ok(()) }
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let manager = distlock::LockManager::in_memory();
    /// let guard = manager.lock("report:monday").once(Duration::from_secs(3600)).blocking_acquire_once()?;
    /// send_report()?;
    /// guard.blocking_complete()?;
    /// # Ok(()) }
    /// ```
    #[track_caller]
    pub fn blocking_acquire_once(self) -> Result<LockGuard, LockError> {
        self.block_on(Self::acquire_once)
    }
}
