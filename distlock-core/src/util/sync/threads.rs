//! The interface through which a simulation switches threads in the middle of a poll.
//!
//! The simulation runs each task as a simulated thread with its own stack, all on one real thread. The mutex and the
//! atomics of `util::sync` call the [`Threads`] hooks, which may run other simulated threads before they return.

use std::{cell::Cell, panic::Location, pin::Pin};

/// A scheduler of simulated threads. A mutex is identified by its address.
pub trait Threads {
    /// Returns the ID of the running thread.
    fn current(&self) -> usize;
    /// Lets other threads run.
    fn step(&self, at: &'static Location<'static>);
    /// Lets other threads run, and returns once the running thread owns `mutex`.
    fn lock(&self, mutex: usize, at: &'static Location<'static>);
    /// Records that `mutex` is free, and lets other threads run.
    fn unlock(&self, mutex: usize, at: &'static Location<'static>);
    /// Runs `task` as a new thread.
    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>);
}

thread_local! {
    static THREADS: Cell<Option<&'static dyn Threads>> = const { Cell::new(None) };
}

/// Installs or removes the hooks for the current real thread.
pub fn set_threads(threads: Option<&'static dyn Threads>) {
    THREADS.set(threads);
}

/// Returns the current real thread's hooks, if it has any.
pub(crate) fn installed() -> Option<&'static dyn Threads> {
    THREADS.get()
}
