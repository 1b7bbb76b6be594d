//! The mutex guard and the atomics of the `simulation` feature. They behave like std's, except that a simulation can
//! switch threads before and after each operation.

use std::{
    ops::{Deref, DerefMut},
    panic::Location,
    ptr,
    sync::{
        self, PoisonError,
        atomic::{self, Ordering},
    },
};

use super::threads;

pub(crate) struct MutexGuard<'a, T> {
    guard: sync::MutexGuard<'a, T>,
    // Declared last, so that the real mutex is free before another simulated thread runs.
    _owner: Owner,
}

impl<'a, T> MutexGuard<'a, T> {
    #[track_caller]
    pub(super) fn lock(mutex: &'a sync::Mutex<T>) -> Self {
        let owner = Owner { mutex: ptr::from_ref(mutex).addr(), locked_at: Location::caller() };
        // The scheduler tracks the owner itself. With `try_lock`, a schedule would depend on other real threads, which
        // share the static mutexes.
        if let Some(threads) = threads::installed() {
            threads.lock(owner.mutex, owner.locked_at);
        }
        Self { guard: mutex.lock().unwrap_or_else(PoisonError::into_inner), _owner: owner }
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

/// Notifies the scheduler when a mutex is unlocked.
struct Owner {
    mutex: usize,
    locked_at: &'static Location<'static>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        if let Some(threads) = threads::installed() {
            threads.unlock(self.mutex, self.locked_at);
        }
    }
}

#[track_caller]
fn step() {
    if let Some(threads) = threads::installed() {
        threads.step(Location::caller());
    }
}

macro_rules! atomics {
    ($($name:ident($value:ty)),*) => {$(
        #[derive(Debug, Default)]
        pub(crate) struct $name(atomic::$name);

        #[allow(dead_code, reason = "not every type needs every method")]
        impl $name {
            pub(crate) const fn new(value: $value) -> Self {
                Self(atomic::$name::new(value))
            }

            // tokio's primitives have no hooks. The second step separates a load or a store from a following
            // operation on one of them, such as `notified`.
            #[track_caller]
            pub(crate) fn load(&self, order: Ordering) -> $value {
                step();
                let value = self.0.load(order);
                step();
                value
            }

            #[track_caller]
            pub(crate) fn store(&self, value: $value, order: Ordering) {
                step();
                self.0.store(value, order);
                step();
            }

            pub(crate) fn get_mut(&mut self) -> &mut $value {
                self.0.get_mut()
            }
        }

        /// Provides all other operations, with a step before each.
        impl Deref for $name {
            type Target = atomic::$name;

            #[track_caller]
            fn deref(&self) -> &Self::Target {
                step();
                &self.0
            }
        }

        impl From<$value> for $name {
            fn from(value: $value) -> Self {
                Self::new(value)
            }
        }
    )*};
}

atomics!(AtomicBool(bool), AtomicU8(u8), AtomicU32(u32), AtomicU64(u64), AtomicUsize(usize));
