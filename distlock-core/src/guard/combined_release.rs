//! A release that shares its request with the completion record.
//!
//! If such a request gets no response, the key may be free. The retry then finds that the owner no longer holds the
//! key, which does not show that the lease was lost.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use futures_util::TryFutureExt;
use tokio::time::Instant;

use super::LockGuard;
use crate::{store::StoreFuture, util::sync::AtomicBool};

/// Tracks whether one of the attempts to store a record has also released the key.
pub(super) struct CombinedRelease {
    /// Whether the request may release the key.
    pub(super) is_allowed: bool,
    is_in_doubt: Arc<AtomicBool>,
}

impl CombinedRelease {
    /// Allows the release if it `is_possible`, if no lock delay keeps the key, and if no waiter of this runtime expects to
    /// be handed the key.
    pub(super) fn begin(guard: &LockGuard, is_possible: bool) -> Self {
        let is_allowed = is_possible
            && guard.lease.end_of_lock_delay(Instant::now()).is_none()
            && guard.keeper.wait_queues.find(&guard.lease.key).is_none();
        if is_allowed {
            guard.lease.begin_completion();
        }
        Self { is_allowed, is_in_doubt: Arc::default() }
    }

    /// Wraps one attempt, to remember whether its outcome is unknown.
    pub(super) fn watch<T: 'static>(&self, attempt: StoreFuture<T>) -> StoreFuture<T> {
        if !self.is_allowed {
            return attempt;
        }
        let is_in_doubt = Arc::clone(&self.is_in_doubt);
        Box::pin(attempt.inspect_err(move |error| {
            is_in_doubt.fetch_or(error.outcome_unknown(), Relaxed);
        }))
    }

    /// Whether an attempt that got no response may have released the key.
    pub(super) fn may_have_happened(&self) -> bool {
        self.is_in_doubt.load(Relaxed)
    }
}
