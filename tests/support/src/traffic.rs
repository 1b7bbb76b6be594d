//! Calls that start at a fixed rate, however many earlier calls are still running.
//!
//! A fixed number of tasks that call in a loop would slow down during a fault, and so hide a process that never recovers
//! from it.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

/// How long a process gets to recover, before a test fails.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// How the callers of a [`Traffic`] behave.
#[derive(Clone, Copy, Debug)]
pub struct Callers {
    /// How many new callers arrive each second.
    pub per_second: u32,
    /// After this time, a caller drops its call.
    pub timeout: Duration,
    /// How many calls a caller makes if they all fail.
    pub tries: u32,
}

impl Callers {
    /// Returns callers that make one call, and wait for its result.
    pub const fn patient(per_second: u32) -> Self {
        Self { per_second, timeout: Duration::MAX, tries: 1 }
    }
}

/// How many calls have finished. Each try counts as a call.
#[derive(Clone, Copy, Default, Debug)]
pub struct Calls {
    /// The calls that returned `true` in time.
    pub succeeded: u64,
    /// The calls that returned `false`, or were dropped.
    pub failed: u64,
}

/// How long a process took to recover, from the end of a fault.
#[derive(Clone, Copy, Debug)]
pub struct Recovery {
    /// The time until the last call failed.
    pub last_failure: Duration,
    /// The time until the calls that started during the fault had finished too.
    pub last_delay: Duration,
}

impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (failure, delay) = (self.last_failure.as_secs_f64(), self.last_delay.as_secs_f64());
        write!(f, "last failure after {failure:.1} s, last delayed call after {delay:.1} s")
    }
}

/// Running traffic. Dropping it cancels all calls.
pub struct Traffic {
    state: Arc<Mutex<State>>,
    _arrivals: JoinSet<()>,
}

struct State {
    per_second: u32,
    calls: Calls,
    /// When each running call started, by its sequence number.
    running: BTreeMap<u64, Instant>,
    next_number: u64,
    fault_ended_at: Instant,
    failed_at: Instant,
    /// When the latest call finished that has failed, or had started before the fault ended.
    disturbed_at: Instant,
    succeeded_since_disturbed: u32,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Traffic {
    /// Starts the traffic. `call` gets its caller's number, and returns whether it has succeeded.
    pub fn start<F>(callers: Callers, call: impl Fn(u64) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let state = Arc::new(Mutex::new(State {
            per_second: callers.per_second,
            calls: Calls::default(),
            running: BTreeMap::new(),
            next_number: 0,
            fault_ended_at: Instant::now(),
            failed_at: Instant::now(),
            disturbed_at: Instant::now(),
            succeeded_since_disturbed: 0,
        }));
        let (shared, call, mut arrivals) = (Arc::clone(&state), Arc::new(call), JoinSet::new());
        arrivals.spawn(async move {
            let (mut running, mut arrives_at) = (JoinSet::new(), Instant::now());
            for caller in 0.. {
                let (state, call) = (Arc::clone(&shared), Arc::clone(&call));
                running.spawn(async move {
                    for _ in 0..callers.tries {
                        let number = lock(&state).on_start();
                        let has_succeeded = timeout(callers.timeout, call(caller)).await == Ok(true);
                        lock(&state).on_finish(number, has_succeeded);
                        if has_succeeded {
                            break;
                        }
                    }
                });
                while running.try_join_next().is_some() {}
                arrives_at += Duration::from_secs(1) / lock(&shared).per_second;
                sleep_until(arrives_at).await;
            }
        });
        Self { state, _arrivals: arrivals }
    }

    /// Changes how many callers arrive each second.
    pub fn set_rate(&self, per_second: u32) {
        lock(&self.state).per_second = per_second;
    }

    /// Returns how many calls have finished so far.
    pub fn calls(&self) -> Calls {
        lock(&self.state).calls
    }

    /// Waits until all calls have succeeded for `steady_for`. Call this when a fault has just ended.
    ///
    /// # Panics
    ///
    /// If calls still fail or hang after 30 s.
    pub async fn recovery(&self, steady_for: Duration) -> Recovery {
        let (ended_at, before) = (Instant::now(), self.calls());
        {
            let mut state = lock(&self.state);
            state.fault_ended_at = ended_at;
            state.on_disturbed();
        }
        while !lock(&self.state).is_steady_for(steady_for) {
            let Calls { succeeded, failed } = self.calls();
            assert!(
                ended_at.elapsed() < RECOVERY_TIMEOUT + steady_for,
                "no recovery after {RECOVERY_TIMEOUT:?}: {} calls have succeeded and {} have failed",
                succeeded - before.succeeded,
                failed - before.failed,
            );
            sleep(Duration::from_millis(20)).await;
        }
        let State { failed_at, disturbed_at, .. } = *lock(&self.state);
        Recovery {
            last_failure: failed_at.saturating_duration_since(ended_at),
            last_delay: disturbed_at - ended_at,
        }
    }
}

impl State {
    fn on_start(&mut self) -> u64 {
        self.next_number += 1;
        self.running.insert(self.next_number, Instant::now());
        self.next_number
    }

    fn on_finish(&mut self, number: u64, has_succeeded: bool) {
        let is_from_fault = self.running.remove(&number).is_some_and(|started| started < self.fault_ended_at);
        if has_succeeded {
            self.calls.succeeded += 1;
            self.succeeded_since_disturbed += 1;
        } else {
            self.calls.failed += 1;
            self.failed_at = Instant::now();
        }
        if !has_succeeded || is_from_fault {
            self.on_disturbed();
        }
    }

    fn on_disturbed(&mut self) {
        self.disturbed_at = Instant::now();
        self.succeeded_since_disturbed = 0;
    }

    fn is_steady_for(&self, time: Duration) -> bool {
        let has_earlier_call =
            self.running.values().next().is_some_and(|started| *started < self.disturbed_at);
        !has_earlier_call && self.succeeded_since_disturbed * Duration::from_secs(1) >= time * self.per_second
    }
}
