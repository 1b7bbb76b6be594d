//! What the lock attributes below a `once` report to it.

use std::{
    mem::take,
    pin::Pin,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use distlock_core::{LockError, LockGuard};

/// Counts the lock attributes below `once` that were entered, but under which the body has not returned.
///
/// Such an attribute's handler can return a value that looks like a success, although the body was skipped or
/// cancelled.
///
/// Those attributes also leave their releases here. If they awaited them, a call could be dropped before `once` learns that
/// its work has finished. The atomic and the mutex are only there so that the function's future is `Send`.
#[derive(Default)]
pub struct InnerLocks(AtomicUsize, Mutex<Vec<Finish>>);

/// The future that releases an attribute's keys, and stores its completion record if it has one.
type Finish = Pin<Box<dyn Future<Output = ()> + Send>>;

impl InnerLocks {
    /// Creates a count of zero.
    pub fn new() -> Self {
        Self::default()
    }

    /// Called before an inner attribute does anything that could skip the body.
    pub fn enter(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    /// Called with the body's outcome under an inner attribute.
    pub fn exit<R>(&self, outcome: &Result<R, LockError>) {
        self.0.fetch_sub(outcome.is_ok().into(), Relaxed);
    }

    /// Returns whether the body ran to its end under every inner lock.
    pub fn body_ran(&self) -> bool {
        self.0.load(Relaxed) == 0
    }

    /// Called instead of awaiting an inner attribute's `finish`.
    pub fn defer(&self, finish: Finish) {
        self.1.lock().unwrap_or_else(PoisonError::into_inner).push(finish);
    }

    /// Finishes the inner attributes from the innermost outwards, and then the one with `once`.
    pub fn finish(&self, guard: LockGuard, result: Option<String>) -> Finish {
        guard.finish_once_after(take(&mut self.1.lock().unwrap_or_else(PoisonError::into_inner)), result)
    }
}
