//! Acquires a request of any kind, for tests that loop over the kinds of lock.

use distlock::{LockError, LockGuard, LockRequest};

pub(crate) trait AcquireAny {
    /// Calls `acquire`, or `acquire_once` if the request has `once`.
    async fn acquire_any(self) -> Result<LockGuard, LockError>;
}

impl AcquireAny for LockRequest {
    async fn acquire_any(self) -> Result<LockGuard, LockError> {
        match self.clone().acquire().await {
            Err(LockError::Config { reason, .. }) if reason.contains("`acquire_once`") => {
                self.acquire_once().await
            }
            result => result,
        }
    }
}
