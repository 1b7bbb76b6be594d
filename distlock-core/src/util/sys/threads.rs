//! Tasks and thread-locals for a simulation that has installed the [`Threads`] hooks.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::pending,
};

use tokio::{runtime::Handle, sync::oneshot, task::JoinHandle};

use crate::util::sync::threads::{Threads, installed};

/// Runs `future` as a simulated thread.
///
/// Only tokio can create a `JoinHandle`, so a task on `runtime` forwards the output. Aborting that task does not stop
/// the thread.
pub(super) fn spawn<F>(threads: &dyn Threads, runtime: &Handle, future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let (sender, output) = oneshot::channel();
    threads.spawn(Box::pin(async move { drop(sender.send(future.await)) }));
    runtime.spawn(async move {
        let Ok(output) = output.await else { return pending().await };
        output
    })
}

/// Replaces a thread-local `Cell<Option<T>>`, and has a separate value for each simulated thread.
pub(crate) struct ThreadSlot<T> {
    real: Cell<Option<T>>,
    simulated: RefCell<BTreeMap<usize, T>>,
}

impl<T> ThreadSlot<T> {
    pub(crate) const fn new(value: Option<T>) -> Self {
        Self { real: Cell::new(value), simulated: RefCell::new(BTreeMap::new()) }
    }

    pub(crate) fn replace(&self, value: Option<T>) -> Option<T> {
        let Some(thread) = installed().map(Threads::current) else { return self.real.replace(value) };
        let mut values = self.simulated.borrow_mut();
        match value {
            Some(value) => values.insert(thread, value),
            None => values.remove(&thread),
        }
    }
}
