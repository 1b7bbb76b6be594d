//! Small utilities: a non-poisoning mutex, an awaitable counter, a drop guard, and in-place boxing of
//! futures.
//!
//! Take mutexes and atomics from this module, and not from std. With the `simulation` feature, a test can then switch
//! threads at each of their operations. Without the feature, the guard and the atomics are std's own types.

#[cfg(not(feature = "simulation"))]
pub(crate) use std::sync::{
    MutexGuard,
    atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize},
};
use std::{
    pin::Pin,
    sync::{self, PoisonError, atomic::Ordering::SeqCst},
};

use tokio::sync::Notify;

#[cfg(feature = "simulation")]
mod simulated;
#[cfg(feature = "simulation")]
pub(crate) mod threads;

#[cfg(feature = "simulation")]
pub(crate) use simulated::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, MutexGuard};

/// A mutex without poisoning.
///
/// No critical section in this crate can panic with its data half updated, and a panic in one task must not
/// break the locks of all other tasks.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(sync::Mutex::new(value))
    }

    #[cfg(not(feature = "simulation"))]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[cfg(feature = "simulation")]
    #[track_caller]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard::lock(&self.0)
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts operations in progress, and lets a task wait until there are none, like a wait group.
#[derive(Default)]
pub(crate) struct Count {
    number: AtomicUsize,
    /// Only a drain or a shutdown waits. Until then, `end` skips the notification.
    is_awaited: AtomicBool,
    none: Notify,
}

impl Count {
    pub(crate) fn number(&self) -> usize {
        self.number.load(SeqCst)
    }

    pub(crate) fn begin(&self) {
        self.number.fetch_add(1, SeqCst);
    }

    pub(crate) fn end(&self) {
        // These operations are sequentially consistent, so either this thread sees that a task is waiting, or
        // that task sees the new count.
        if self.number.fetch_sub(1, SeqCst) == 1 && self.is_awaited.load(SeqCst) {
            self.none.notify_waiters();
        }
    }

    /// Increments the count until the returned guard is dropped.
    pub(crate) fn enter(&self) -> impl Sized {
        self.begin();
        OnDrop(|| self.end())
    }

    pub(crate) async fn wait_until_none(&self) {
        self.is_awaited.store(true, SeqCst);
        loop {
            // Create the future before reading the count, so that no notification is missed.
            let none = self.none.notified();
            if self.number() == 0 {
                return;
            }
            none.await;
        }
    }
}

/// Calls a closure on drop: at the end of a scope, or when the enclosing future is cancelled.
pub(crate) struct OnDrop<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// Allocates a box, then constructs the future directly in it.
///
/// `Box::pin` takes a future that was built on the stack, and copies all of it. Here nothing can fail between
/// the allocation and the construction, so the compiler only writes the future's initial state.
#[inline]
pub(crate) fn pinned<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let place = Box::new_uninit();
    Box::into_pin(Box::write(place, make()))
}
