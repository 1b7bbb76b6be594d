//! What std and tokio lack: a mutex that stays usable after a panic, a count that can be waited for, work
//! that a drop does, and a future that is made in its box.

use std::{
    pin::Pin,
    sync::{
        self, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use tokio::sync::Notify;

/// A mutex without poisoning: no critical section of this crate leaves its data half changed where it can
/// panic, and a panic of one task must not end the locks of all others.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts what is under way, for those who wait until nothing is.
#[derive(Default)]
pub(crate) struct Count {
    number: AtomicUsize,
    /// Only the end of a manager waits. Until then, an end costs no notification.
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
        // These operations have one order for all threads. So either this thread sees that a task waits, or
        // that task sees the new number.
        if self.number.fetch_sub(1, SeqCst) == 1 && self.is_awaited.load(SeqCst) {
            self.none.notify_waiters();
        }
    }

    /// Counts one until the value is dropped.
    pub(crate) fn enter(&self) -> impl Sized {
        self.begin();
        OnDrop(|| self.end())
    }

    pub(crate) async fn wait_until_none(&self) {
        self.is_awaited.store(true, SeqCst);
        loop {
            // Made before the number is read, so that it misses no notification.
            let none = self.none.notified();
            if self.number() == 0 {
                return;
            }
            none.await;
        }
    }
}

/// Calls a function when it is dropped: at the end of its scope, or with a future that is dropped where it
/// stands.
pub(crate) struct OnDrop<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// Allocates a future's place, and makes the future there.
///
/// `Box::pin` is given a future that was made on the stack, and copies all of it. Here the compiler writes
/// only what the future begins with, since nothing can fail between the allocation and the future.
#[inline]
pub(crate) fn pinned<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let place = Box::new_uninit();
    Box::into_pin(Box::write(place, make()))
}
