//! Decides which simulated thread runs.
//!
//! Each thread has a random priority, and the runnable thread with the highest priority runs. Now and then, the running
//! thread gets a new priority. As in probabilistic concurrency testing (PCT), one thread can therefore stay paused while
//! the others get far ahead, which a coin toss at each step would almost never produce.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    mem,
    panic::{AssertUnwindSafe, Location, catch_unwind},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use distlock_core::simulation::Threads;
use shuttle::{
    Config, FailurePersistence, MaxSteps, Runner,
    scheduler::{Schedule, Scheduler, Task, TaskId},
};

use super::log;
use crate::chance::Chance;

/// The main thread. It only runs while no other thread can.
const DRIVER: usize = 0;

/// More steps than this mean a livelock. A schedule normally takes a few thousand.
const MAX_STEPS: u64 = 300_000;

/// The futures of a debug build need large stacks.
const STACK_BYTES: usize = 2 << 20;

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct State {
    chance: Chance,
    /// The running thread gets a new priority once in this many steps.
    steps_per_change: u64,
    priorities: BTreeMap<usize, u64>,
    current: usize,
    /// Whether a step may switch threads.
    is_preemptive: bool,
    /// Whether the running thread is calling shuttle from a step, and not from an await.
    is_in_step: bool,
    /// Whether another thread may now have the highest priority. Otherwise a step skips shuttle, which is slow.
    may_be_outranked: bool,
    locked_mutexes: BTreeSet<usize>,
    /// The mutex that each blocked thread waits for.
    blocked: BTreeMap<usize, usize>,
    steps: u64,
    preemptions: u64,
    live_tasks: usize,
    wakers: Vec<Waker>,
    /// Once this is set, each task is dropped instead of polled.
    is_stopping: bool,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::new(State::new(0));
}

impl State {
    fn new(seed: u64) -> Self {
        let mut chance = Chance::new(seed, 1);
        Self {
            steps_per_change: chance.pick(&[4, 15, 50, 120]),
            chance,
            priorities: BTreeMap::new(),
            current: DRIVER,
            is_preemptive: false,
            is_in_step: false,
            may_be_outranked: false,
            locked_mutexes: BTreeSet::new(),
            blocked: BTreeMap::new(),
            steps: 0,
            preemptions: 0,
            live_tasks: 0,
            wakers: Vec::new(),
            is_stopping: false,
        }
    }

    fn change_priority(&mut self) {
        self.priorities.insert(self.current, self.chance.number());
        self.may_be_outranked = true;
    }

    fn choose(&mut self, runnable: &[&Task]) -> usize {
        let is_in_step = mem::take(&mut self.is_in_step);
        if !is_in_step && self.chance.one_in(3) {
            self.change_priority();
        }
        let is_blocked =
            |thread| self.blocked.get(&thread).is_some_and(|at| self.locked_mutexes.contains(at));
        let next = runnable
            .iter()
            .map(|task| usize::from(task.id()))
            .filter(|&thread| thread != DRIVER && !is_blocked(thread))
            .max_by_key(|&thread| *self.priorities.entry(thread).or_insert_with(|| self.chance.number()))
            .unwrap_or(DRIVER);
        if next != self.current {
            self.preemptions += u64::from(is_in_step);
            log::trace(|| format!("thread {next}"));
        }
        if next != DRIVER {
            self.count_step();
        }
        self.may_be_outranked = false;
        self.current = next;
        next
    }

    fn count_step(&mut self) {
        self.steps += 1;
        if self.steps == MAX_STEPS {
            log::violated("livelock: the tasks keep running while the clock stands still");
            self.is_stopping = true;
        } else if self.steps == 2 * MAX_STEPS {
            log::exit("livelock: a poll never returns");
        }
    }

    /// Returns whether this step has to call shuttle.
    fn step(&mut self) -> bool {
        // All simulated threads share std's panic count, so the others would seem to be panicking too.
        if !self.is_preemptive || self.current == DRIVER || std::thread::panicking() {
            return false;
        }
        self.count_step();
        if self.chance.one_in(self.steps_per_change) {
            self.change_priority();
        }
        self.is_in_step = self.may_be_outranked;
        self.is_in_step
    }
}

/// shuttle's view of [`State`], for a single execution.
struct Priorities {
    has_started: bool,
}

impl Scheduler for Priorities {
    fn new_execution(&mut self) -> Option<Schedule> {
        (!mem::replace(&mut self.has_started, true)).then(|| Schedule::new(0))
    }

    fn next_task(&mut self, runnable: &[&Task], _: Option<TaskId>, _: bool) -> Option<TaskId> {
        Some(STATE.with_borrow_mut(|state| state.choose(runnable)).into())
    }

    fn next_u64(&mut self) -> u64 {
        STATE.with_borrow_mut(|state| state.chance.number())
    }
}

/// The core's view of [`State`].
pub(super) struct Hooks;

impl Threads for Hooks {
    fn current(&self) -> usize {
        current()
    }

    fn step(&self, at: &'static Location<'static>) {
        if STATE.with_borrow_mut(State::step) {
            switch();
        }
        log::trace(|| format!("    {}:{}", at.file(), at.line()));
    }

    fn lock(&self, mutex: usize, at: &'static Location<'static>) {
        self.step(at);
        while !STATE.with_borrow_mut(|state| state.locked_mutexes.insert(mutex)) {
            STATE.with_borrow_mut(|state| state.blocked.insert(state.current, mutex));
            switch();
            STATE.with_borrow_mut(|state| state.blocked.remove(&state.current));
        }
    }

    fn unlock(&self, mutex: usize, at: &'static Location<'static>) {
        STATE.with_borrow_mut(|state| {
            state.locked_mutexes.remove(&mutex);
            state.may_be_outranked |= !state.blocked.is_empty();
        });
        self.step(at);
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        spawn(task);
    }
}

/// Wraps shuttle's waker, to learn that a thread has become runnable.
struct ObservedWaker(Waker);

impl Wake for ObservedWaker {
    fn wake(self: Arc<Self>) {
        STATE.with_borrow_mut(|state| state.may_be_outranked = true);
        self.0.wake_by_ref();
    }
}

/// Runs `driver` as the main thread.
pub(super) fn run(seed: u64, driver: impl Fn() + Send + Sync + 'static) {
    STATE.set(State::new(seed));
    let mut config = Config::new();
    config.stack_size = STACK_BYTES;
    config.failure_persistence = FailurePersistence::None;
    config.max_steps = MaxSteps::None;
    Runner::new(Priorities { has_started: false }, config).run(move || {
        // shuttle has installed its own panic hook by now, which this one replaces.
        log::record_panics();
        driver();
    });
}

/// Runs `task` as a new thread.
pub(super) fn spawn(task: impl Future<Output = ()> + 'static) {
    STATE.with_borrow_mut(|state| {
        state.live_tasks += 1;
        state.may_be_outranked = true;
    });
    let (mut task, mut waker) = (Box::pin(task), None);
    shuttle::future::spawn_local(async move {
        poll_fn(|context| {
            let waker = waker.get_or_insert_with(|| {
                STATE.with_borrow_mut(|state| state.wakers.push(context.waker().clone()));
                Waker::from(Arc::new(ObservedWaker(context.waker().clone())))
            });
            if is_stopping() {
                return Poll::Ready(());
            }
            contain_panic(|| task.as_mut().poll(&mut Context::from_waker(waker))).unwrap_or(Poll::Ready(()))
        })
        .await;
        contain_panic(|| drop(task));
        STATE.with_borrow_mut(|state| state.live_tasks -= 1);
    });
}

/// Ends only the panicking task, as tokio does.
fn contain_panic<T>(code: impl FnOnce() -> T) -> Option<T> {
    let output = catch_unwind(AssertUnwindSafe(code)).ok();
    // Another simulation in this process may have replaced the panic hook.
    if output.is_none() && !log::has_violation() {
        log::violated("a task panicked");
    }
    output
}

fn switch() {
    // shuttle has no clock, so this is only a scheduling point.
    shuttle::thread::sleep(Duration::ZERO);
}

/// Lets other threads run, as the core's mutexes and atomics do.
#[track_caller]
pub(super) fn step() {
    Hooks.step(Location::caller());
}

/// Runs the other threads until none is runnable, and returns whether any has run. Only for the driver.
pub(super) fn run_others() -> bool {
    let steps_before = STATE.with_borrow(|state| state.steps);
    switch();
    if STATE.with_borrow(|state| !state.blocked.is_empty()) {
        log::exit("deadlock: threads are waiting for each other's mutexes");
    }
    STATE.with_borrow(|state| state.steps > steps_before)
}

/// Drops all tasks. Only for the driver.
pub(super) fn stop_all() {
    STATE.with_borrow_mut(|state| state.is_stopping = true);
    while STATE.with_borrow(|state| state.live_tasks > 0) {
        STATE.with_borrow_mut(|state| mem::take(&mut state.wakers)).into_iter().for_each(Waker::wake);
        run_others();
    }
}

/// Sets whether a step may switch threads, and returns the previous setting.
pub(super) fn set_preemptive(is_preemptive: bool) -> bool {
    STATE.with_borrow_mut(|state| mem::replace(&mut state.is_preemptive, is_preemptive))
}

pub(super) fn current() -> usize {
    STATE.with_borrow(|state| state.current)
}

pub(super) fn is_stopping() -> bool {
    STATE.with_borrow(|state| state.is_stopping)
}

/// Returns how often a thread was paused in the middle of a poll.
pub(super) fn preemptions() -> u64 {
    STATE.with_borrow(|state| state.preemptions)
}
