//! Lets concurrent commands share a write, while the client and the server both stay busy.
//!
//! A command wakes the connection's driver task, and tokio's multi-thread scheduler runs the task that was woken last
//! before all others. The driver would then write each command by itself, although dozens of tasks are ready to add
//! theirs. So the first command of a *batch* wakes a second task, which pushes the driver to the back of the run queue.
//!
//! If all commands were in one batch, the client and the server would take turns. So once a batch has half of them,
//! each further caller that receives a reply yields to the driver. The server then runs the first half while the client
//! prepares the second.
//!
//! On a saturated runtime, the driver would wait behind long tasks that add no commands. So after a slow batch, commands
//! are written one by one for a while.
//!
//! This only changes when tasks run. Each command is still queued in its first poll, so the commands keep their order,
//! and a caller yields at most once per reply. With another scheduler, there would only be more writes.

use std::{
    future::poll_fn,
    mem::{replace, take},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Notify,
    task::JoinHandle,
    time::Instant,
};

use crate::util::{sync::Mutex, sys};

/// With fewer commands in flight, a batch saves less than it costs to wake another thread. A task that releases in the
/// background has two in flight.
const MIN_IN_FLIGHT: u64 = 5;

/// A batch is slow if it waits for longer than this for each of its commands, which is several times what it saves.
const MAX_WAIT_PER_COMMAND: Duration = Duration::from_micros(50);

/// A shorter wait is never slow, because the operating system also preempts the threads of an idle runtime.
const MIN_SLOW_WAIT: Duration = Duration::from_millis(2);

/// After a slow batch, batching pauses for this multiple of the batch's wait.
const PAUSE_FACTOR: u32 = 20;

/// Batches the commands of one connection.
pub(super) struct Batcher {
    state: Arc<Mutex<State>>,
    batch_started: Arc<Notify>,
    task: JoinHandle<()>,
}

/// Commands are numbered from 1. Threads can race for their numbers, so all of this is an estimate.
#[derive(Default)]
struct State {
    last_queued: u64,
    /// Replies arrive in order, so the earlier commands have theirs too. A count of pending futures would be too high,
    /// because background releases are polled late.
    last_replied: u64,
    /// How many commands were in flight just before the latest reply.
    recently_in_flight: u64,
    batch: Batch,
    /// How often the runtime's workers had parked when a batch last reached its half.
    parks: u64,
    /// The end of the pause after the latest slow batch.
    paused_until: Option<Instant>,
}

impl State {
    /// Starts a batch, unless batching is paused. Returns whether it has started.
    fn start_batch(&mut self, now: Instant) -> bool {
        let may_start = self.paused_until.is_none_or(|until| now >= until);
        if may_start {
            self.batch = Batch { started: Some(now), len: 1, is_full: None };
        }
        may_start
    }

    /// Ends the batch that the driver has just written.
    fn end_batch(&mut self, now: Instant) {
        let Batch { started: Some(started), len, .. } = take(&mut self.batch) else { return };
        let wait = now.duration_since(started);
        if wait > MIN_SLOW_WAIT && wait.as_micros() > MAX_WAIT_PER_COMMAND.as_micros() * u128::from(len) {
            self.paused_until = Some(now + wait * PAUSE_FACTOR);
        }
    }
}

/// The commands that the driver has not written yet.
#[derive(Default)]
struct Batch {
    /// `None` while the batch is empty.
    started: Option<Instant>,
    len: u64,
    /// Whether callers yield to the driver. Decided once the batch has half of the commands.
    is_full: Option<bool>,
}

impl Batcher {
    /// Spawns a task on the current runtime, which must be the driver's.
    ///
    /// Returns `None` on a current-thread runtime, which already runs the driver after the tasks that are ready.
    pub(super) fn start() -> Option<Self> {
        (Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread).then(|| {
            let (state, batch_started) = (Arc::default(), Arc::default());
            let task = sys::spawn_here(end_batches(Arc::clone(&state), Arc::clone(&batch_started)));
            Self { state, batch_started, task }
        })
    }

    /// Records a command that has just been passed to the driver. Returns its number.
    pub(super) fn on_queued(&self) -> u64 {
        let mut state = self.state.lock();
        state.last_queued += 1;
        let number = state.last_queued;
        let in_flight = state.recently_in_flight.max(number - state.last_replied);
        if in_flight < MIN_IN_FLIGHT {
            return number;
        }
        if state.batch.started.is_none() {
            if state.start_batch(Instant::now()) {
                drop(state);
                self.batch_started.notify_one();
            }
            return number;
        }
        state.batch.len += 1;
        if state.batch.len >= in_flight / 2 && state.batch.is_full.is_none() {
            // A runtime that never parks has no idle time to fill, and its callers would yield to a long run queue.
            let parks = count_parks();
            state.batch.is_full = Some(replace(&mut state.parks, parks) != parks);
        }
        number
    }

    /// Records the reply to a command. Yields if the driver should write before the caller sends its next command.
    pub(super) async fn on_reply(&self, number: u64) {
        let is_batch_full = {
            let mut state = self.state.lock();
            if number > state.last_replied {
                state.recently_in_flight = state.last_queued - state.last_replied;
                state.last_replied = number;
            }
            state.batch.is_full == Some(true)
        };
        if is_batch_full {
            requeue().await;
        }
    }
}

impl Drop for Batcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Displaces the driver by being woken after it, and then follows it through the run queue to see when it has written.
async fn end_batches(state: Arc<Mutex<State>>, batch_started: Arc<Notify>) {
    loop {
        batch_started.notified().await;
        requeue().await;
        state.lock().end_batch(Instant::now());
    }
}

/// Moves the current task to the back of the run queue. `yield_now` would also wait for the runtime to poll for I/O.
async fn requeue() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Returns how often the current runtime's workers have run out of tasks.
fn count_parks() -> u64 {
    Handle::try_current().map_or(0, |runtime| {
        let metrics = runtime.metrics();
        (0..metrics.num_workers()).map(|worker| metrics.worker_park_count(worker)).sum()
    })
}
