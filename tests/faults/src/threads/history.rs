//! What the calls of the current program are doing, and the checks that apply while they run.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    future::poll_fn,
    mem,
    task::{Poll, Waker},
    time::Duration,
};

use super::{
    clock, log,
    plan::{Call, Form, MAIN_KEY},
};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Stage {
    NotStarted,
    Acquiring,
    Holding,
    /// The call holds its lock until the driver ends the round.
    Lingering,
    Releasing,
}

/// The state of the first process.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Phase {
    #[default]
    Running,
    /// A drain, including its shutdown. No program outlasts the grace period.
    Draining,
    /// A shutdown without a drain.
    ShuttingDown,
}

/// When a call ran, measured in [`History::progress`].
struct Started {
    call: Call,
    at: u64,
    /// The clock's time at the start.
    at_ms: u64,
    has_held: bool,
    returned_at: Option<u64>,
}

/// The lock delay of a cancelled function.
struct Delay {
    call: Call,
    earliest_end_ms: u64,
    latest_end_ms: u64,
}

/// The longest tick. It can come between any two steps, such as a cancellation and the start of its lock delay.
const TICK_MS: u64 = 900;

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct History {
    /// How many locked functions have ended. The driver adds to this if calls wait for an event that never comes.
    pub(super) events: u64,
    /// The calls start in round 1, and each later round ends the lingering functions.
    pub(super) round: u64,
    pub(super) phase: Phase,
    has_exited: bool,
    /// Rises whenever a call changes its stage.
    pub(super) progress: u64,
    /// The tasks other than calls that the driver is waiting for.
    pub(super) chores: usize,
    /// Whether the work of a `once` call has succeeded, so that a completion record may exist.
    pub(super) may_have_record: bool,
    /// Whether a `once` call has returned its success, so that a completion record must exist.
    pub(super) must_have_record: bool,
    /// The calls that have not returned, by ID.
    open: BTreeMap<usize, (Call, Stage)>,
    /// The calls that have started, by ID.
    started: BTreeMap<usize, Started>,
    latest_tokens: BTreeMap<&'static str, u64>,
    ttl_ms: u64,
    delays: Vec<Delay>,
    has_ticked: bool,
    /// Whether a writer has stopped waiting for the readers' key without getting it.
    has_writer_given_up: bool,
    counts: BTreeMap<&'static str, u64>,
    listeners: Vec<Waker>,
}

thread_local! {
    static HISTORY: RefCell<History> = RefCell::default();
}

pub(super) fn reset(ttl: Duration) {
    HISTORY.set(History { ttl_ms: ttl.as_secs() * 1000, ..History::default() });
}

pub(super) fn with<T>(access: impl FnOnce(&mut History) -> T) -> T {
    HISTORY.with_borrow_mut(access)
}

/// Applies a change that tasks may be waiting for in [`until`].
pub(super) fn announce(change: impl FnOnce(&mut History)) {
    with(change);
    with(|history| mem::take(&mut history.listeners)).into_iter().for_each(Waker::wake);
}

pub(super) async fn until(is_reached: impl Fn(&History) -> bool) {
    poll_fn(|context| {
        with(|history| {
            if is_reached(history) {
                return Poll::Ready(());
            }
            history.listeners.push(context.waker().clone());
            Poll::Pending
        })
    })
    .await;
}

pub(super) fn counts() -> Vec<(&'static str, u64)> {
    with(|history| history.counts.clone().into_iter().collect())
}

impl History {
    pub(super) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub(super) fn add(&mut self, call: Call) {
        self.open.insert(call.id, (call, Stage::NotStarted));
    }

    /// Does nothing for a call whose process has exited.
    pub(super) fn set_stage(&mut self, call: &Call, new_stage: Stage) {
        if let Some((_, stage)) = self.open.get_mut(&call.id) {
            log::trace(|| format!("  call {}: {new_stage:?}", call.id));
            *stage = new_stage;
            self.progress += 1;
        }
    }

    pub(super) fn on_started(&mut self, call: &Call) {
        self.set_stage(call, Stage::Acquiring);
        let (at, at_ms) = (self.progress, clock::now_ms());
        self.started.insert(call.id, Started { call: *call, at, at_ms, has_held: false, returned_at: None });
    }

    /// Whether a call may get `Busy`. Without `wait`, a guard that its manager had dropped before the call is no reason.
    pub(super) fn may_be_busy(&self, call: &Call) -> bool {
        if call.wait != Some(Duration::ZERO) {
            return call.wait.is_some();
        }
        // The guarantee's exceptions: a background release is only ahead of its own runtime's calls, and finished work
        // whose call is cancelled is recorded late.
        let may_be_overtaken = |other: &Call| match other.form {
            Form::RunAndReleaseInBackground => other.lane != call.lane,
            Form::Once { succeeds } => succeeds && other.cancelled_at_event.is_some(),
            _ => false,
        };
        let is_out_of_the_way = |other: &Started| {
            other.has_held
                && !may_be_overtaken(&other.call)
                && !self.delays.iter().any(|delay| delay.call.id == other.call.id)
                && other.returned_at.is_some_and(|at| at < self.started[&call.id].at)
                && other.call.is_in_first_process() == call.is_in_first_process()
        };
        let shares_a_key =
            |other: &Call| other.id != call.id && other.keys.iter().any(|key| call.keys.contains(key));
        self.started.values().any(|other| shares_a_key(&other.call) && !is_out_of_the_way(other))
    }

    pub(super) fn on_returned(&mut self, call: &Call) {
        let now = self.progress;
        self.started.entry(call.id).and_modify(|started| started.returned_at = Some(now));
        let was_waiting = matches!(self.open.remove(&call.id), Some((_, Stage::Acquiring)));
        let may_have_queued = call.wait != Some(Duration::ZERO) && call.keys.contains(&MAIN_KEY);
        self.has_writer_given_up |= was_waiting && may_have_queued && !call.is_shared;
        self.progress += 1;
    }

    /// Checks mutual exclusion, at the start of a locked function.
    pub(super) fn on_granted(&mut self, call: &Call) {
        self.count("grants");
        self.started.entry(call.id).and_modify(|started| started.has_held = true);
        if !self.has_room_for(call) {
            log::violated(format!("two holders: call {} runs while its key is held", call.id));
        }
        let is_running = |delay: &&Delay| clock::now_ms() + 1 < delay.earliest_end_ms;
        let delayed = self.delays.iter().filter(is_running).map(|delay| &delay.call);
        if delayed.filter(|other| other.keys.iter().any(|key| call.keys.contains(key))).count()
            >= call.permits
        {
            log::violated(format!("call {} runs during a lock delay of its key", call.id));
        }
        self.set_stage(call, Stage::Holding);
    }

    /// Records the lock delay of a function that started at `granted_ms`, and is dropped before it has finished.
    pub(super) fn on_cancelled(&mut self, call: &Call, granted_ms: u64) {
        let (now, configured) = (clock::now_ms(), call.effective_lock_delay_ms());
        if configured == 0 {
            return;
        }
        self.count("lock delays");
        let (waited, ran) = (granted_ms - self.started[&call.id].at_ms, now - granted_ms);
        // A lease that was handed over starts with half of its TTL, and a tick can come before its renewal.
        let within_lease = configured.min(self.ttl_ms * 49 / 100 - TICK_MS - 50);
        let shortest = if waited > ran { within_lease.min(4 * ran) } else { within_lease };
        let longest = configured.min(self.ttl_ms);
        self.delays.push(Delay {
            call: *call,
            earliest_end_ms: now + shortest,
            latest_end_ms: now + longest,
        });
    }

    /// Returns for how much longer a lock delay may keep a key.
    pub(super) fn rest_of_delays_ms(&self) -> u64 {
        let tick = if self.has_ticked { TICK_MS } else { 0 };
        let ends = self.delays.iter().map(|delay| delay.latest_end_ms + tick);
        ends.max().unwrap_or(0).saturating_sub(clock::now_ms())
    }

    pub(super) fn on_fencing_token(&mut self, call: &Call, token: u64) {
        self.count("fencing tokens");
        if let Some(previous) = self.latest_tokens.insert(call.keys[0], token)
            && previous >= token
        {
            log::violated(format!("call {} got the fencing token {token} after {previous}", call.id));
        }
    }

    /// Checks that completed work does not run again, at the start of a locked function.
    pub(super) fn check_not_completed(&self, call: &Call) {
        if matches!(call.form, Form::Once { .. }) && self.must_have_record {
            log::violated(format!("call {} repeats completed work", call.id));
        }
    }

    /// Checks that only one call completes the work, when a `once` call returns its success.
    pub(super) fn on_completed(&mut self, call: &Call) {
        self.count("completions");
        // "Recording work after a lost lease" in guarantees.md: a shutdown can prevent the record.
        if !self.may_cancel(call) && mem::replace(&mut self.must_have_record, true) {
            log::violated(format!("call {} completed the work a second time", call.id));
        }
    }

    pub(super) fn on_exit(&mut self) {
        self.count("shutdowns");
        self.has_exited = true;
        self.open.retain(|_, (call, _)| !call.is_in_first_process());
        self.progress += 1;
    }

    /// Returns true only once. Several ticks could add up to a timeout, or to the expiry of a paused thread's lease.
    pub(super) fn take_tick(&mut self) -> bool {
        !mem::replace(&mut self.has_ticked, true)
    }

    pub(super) fn may_reject(&self, call: &Call) -> bool {
        call.is_in_first_process() && self.phase != Phase::Running
    }

    /// A drain cancels nothing, because it waits for every function that has started.
    pub(super) fn may_cancel(&self, call: &Call) -> bool {
        call.is_in_first_process() && self.phase == Phase::ShuttingDown
    }

    fn is_exiting(&self) -> bool {
        self.phase != Phase::Running && !self.has_exited
    }

    pub(super) fn is_finished(&self) -> bool {
        self.open.is_empty() && self.chores == 0
    }

    /// Whether everything that is left waits for an event.
    pub(super) fn needs_event(&self) -> bool {
        self.round > 0
            && !self.is_exiting()
            && self.open.values().all(|(_, stage)| *stage == Stage::NotStarted)
    }

    pub(super) fn calls_in(&self, wanted: Stage) -> impl Iterator<Item = &Call> {
        self.open.values().filter(move |(_, stage)| *stage == wanted).map(|(call, _)| call)
    }

    /// Whether calls are waiting although the holders leave room for each of them, such as a free permit.
    pub(super) fn has_room_for_waiters(&self) -> bool {
        let mut waiters = self.calls_in(Stage::Acquiring).peekable();
        waiters.peek().is_some() && waiters.all(|call| self.has_room_for(call))
    }

    /// Whether only readers are waiting, and could join the key's readers now that a writer has given up.
    pub(super) fn are_readers_behind_a_departed_writer(&self) -> bool {
        self.has_writer_given_up
            && self.has_room_for_waiters()
            && self.calls_in(Stage::Acquiring).all(|call| call.is_shared)
            && self.calls_in(Stage::Lingering).any(|call| call.is_shared)
    }

    fn has_room_for(&self, call: &Call) -> bool {
        call.keys.iter().all(|key| {
            let holders = self.calls_in(Stage::Holding).chain(self.calls_in(Stage::Lingering));
            let mut holders = holders.filter(|holder| holder.keys.contains(key));
            if call.is_shared {
                holders.all(|holder| holder.is_shared)
            } else {
                holders.count() < call.permits
            }
        })
    }

    /// Describes the calls that have not returned.
    pub(super) fn describe_open(&self) -> String {
        let calls: Vec<_> =
            self.open.values().map(|(call, stage)| format!("call {} is {stage:?}", call.id)).collect();
        let shutdown = self.is_exiting().then(|| "the shutdown is in progress".to_owned());
        calls.into_iter().chain(shutdown).collect::<Vec<_>>().join(", ")
    }
}
