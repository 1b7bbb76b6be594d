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

/// The state of the lock attributes below a `once`. The atomic and the mutex only make the function's future `Send`.
#[derive(Default)]
pub struct InnerLocks {
    /// How many of them were entered, although the body has not returned under them. Such an attribute's handler can return a
    /// value that looks like a success, although the body was skipped or cancelled.
    unfinished: AtomicUsize,
    /// Their releases, from the innermost outwards. If they awaited those, a call could be dropped before `once` learns that
    /// its work has finished.
    deferred: Mutex<Vec<Finish>>,
}

/// The future that releases an attribute's keys, and stores its completion record if it has one.
type Finish = Pin<Box<dyn Future<Output = ()> + Send>>;

impl InnerLocks {
    /// Creates the state in which no inner attribute has been entered.
    pub fn new() -> Self {
        Self::default()
    }

    /// Called before an inner attribute does anything that could skip the body.
    pub fn enter(&self) {
        self.unfinished.fetch_add(1, Relaxed);
    }

    /// Called with the body's outcome under an inner attribute.
    pub fn exit<R>(&self, outcome: &Result<R, LockError>) {
        self.unfinished.fetch_sub(outcome.is_ok().into(), Relaxed);
    }

    /// Returns whether the body ran to its end under every inner lock.
    pub fn body_ran(&self) -> bool {
        self.unfinished.load(Relaxed) == 0
    }

    /// Called instead of awaiting an inner attribute's `finish`.
    pub fn defer(&self, finish: Finish) {
        self.deferred.lock().unwrap_or_else(PoisonError::into_inner).push(finish);
    }

    /// Finishes the inner attributes from the innermost outwards, and the one with `once`.
    pub fn finish(&self, guard: LockGuard, result: Option<String>) -> Finish {
        let inner = take(&mut *self.deferred.lock().unwrap_or_else(PoisonError::into_inner));
        guard.finish_once_with(inner, result)
    }
}
