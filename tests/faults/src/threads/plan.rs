//! Generates a program from its number: two to five calls in up to two processes, and sometimes a shutdown.
//!
//! A program has no sleeps. It orders its calls by *events* instead: an event is the end of any locked function.

use std::time::Duration;

use crate::chance::Chance;

/// The two runtimes of the first process, which is the one that may shut down.
pub(super) const FIRST_PROCESS: [u64; 2] = [1, 2];
/// The only runtime of the second process.
pub(super) const SECOND_PROCESS: u64 = 3;

/// The key of most calls, and of all readers.
pub(super) const MAIN_KEY: &str = "a";
const OTHER_KEY: &str = "b";
const SEMAPHORE_KEY: &str = "semaphore";
pub(super) const KEYS: [&str; 3] = [MAIN_KEY, OTHER_KEY, SEMAPHORE_KEY];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StoreKind {
    Memory,
    /// The real client and scripts, on the model of a server.
    Redis,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Plain,
    Unfair,
    Permits,
    Shared,
    Once,
    Keys,
    Election,
}

const KINDS: [Kind; 7] =
    [Kind::Plain, Kind::Unfair, Kind::Permits, Kind::Shared, Kind::Once, Kind::Keys, Kind::Election];

/// How a call uses the API.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Form {
    Run,
    RunAndReleaseInBackground,
    AcquireAndRelease,
    AcquireAndDrop,
    Once { succeeds: bool },
    Election { terms: u64 },
}

#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub(super) struct Call {
    pub(super) id: usize,
    pub(super) lane: u64,
    pub(super) form: Form,
    pub(super) keys: &'static [&'static str],
    /// `None` waits forever.
    pub(super) wait: Option<Duration>,
    pub(super) permits: usize,
    pub(super) is_shared: bool,
    pub(super) is_fair: bool,
    pub(super) is_fenced: bool,
    /// `None` leaves the default.
    pub(super) lock_delay_ms: Option<u64>,
    pub(super) starts_at_event: u64,
    pub(super) cancelled_at_event: Option<u64>,
    /// The locked function keeps the lock until all other tasks are waiting. Otherwise it never awaits.
    pub(super) lingers: bool,
    /// The locked function moves the clock at its end, so that timers fire during its release.
    pub(super) tick_ms: u64,
}

/// The first process shuts its manager down, and exits as soon as that returns.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shutdown {
    pub(super) at_event: u64,
    pub(super) drains: bool,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) ttl: Duration,
    /// Whether each runtime has its keeper and its connection before the calls start.
    pub(super) is_warm: bool,
    pub(super) calls: Vec<Call>,
    pub(super) shutdown: Option<Shutdown>,
}

/// The features that a program's calls may use. Leaving some out makes races between the others more likely.
struct Features {
    /// `None` mixes all kinds.
    kind: Option<Kind>,
    lanes: &'static [u64],
    /// Whether calls may have deadlines or be cancelled.
    is_impatient: bool,
    has_ticks: bool,
}

impl Plan {
    pub(super) fn draw(program: u64) -> Self {
        let mut chance = Chance::new(program, 0);
        let features = Features {
            kind: (!chance.one_in(5)).then(|| chance.pick(&KINDS)),
            lanes: chance.pick::<&[u64]>(&[&[1], &[1], &[1], &[1, 1, 3], &[1, 1, 3], &[1, 2], &[1, 2, 3]]),
            is_impatient: chance.one_in(2),
            has_ticks: chance.one_in(3),
        };
        let count = chance.pick(&[2, 3, 4, 5]);
        let mut calls: Vec<_> = (0..count).map(|id| Call::draw(id, &features, &mut chance)).collect();
        // Drawn apart, so that the programs of the regression tests keep their calls.
        let mut delays = Chance::new(program, 7);
        for call in calls.iter_mut().filter(|call| !call.is_shared) {
            call.lock_delay_ms = delays.pick(&[None, None, Some(0), Some(200)]);
        }
        let shutdown =
            chance.one_in(3).then(|| Shutdown { at_event: chance.between(0, 2), drains: chance.one_in(2) });
        Self { ttl: Duration::from_secs(chance.pick(&[3, 30])), is_warm: !chance.one_in(5), calls, shutdown }
    }
}

impl Call {
    fn draw(id: usize, features: &Features, chance: &mut Chance) -> Self {
        let forms = [
            Form::Run,
            Form::Run,
            Form::Run,
            Form::RunAndReleaseInBackground,
            Form::AcquireAndRelease,
            Form::AcquireAndDrop,
        ];
        let waits = [None, None, None, Some(Duration::from_millis(50)), Some(Duration::ZERO)];
        let mut call = Self {
            id,
            lane: chance.pick(features.lanes),
            form: chance.pick(&forms),
            keys: &[MAIN_KEY],
            wait: chance.pick(&waits).filter(|_| features.is_impatient),
            permits: 1,
            is_shared: false,
            is_fair: true,
            is_fenced: false,
            lock_delay_ms: None,
            starts_at_event: chance.pick(&[0, 0, 0, 1, 2]),
            cancelled_at_event: (features.is_impatient && chance.one_in(4)).then(|| chance.between(1, 3)),
            lingers: chance.one_in(2),
            tick_ms: if features.has_ticks { chance.pick(&[0, 50, 50, 900]) } else { 0 },
        };
        // Some calls of most kinds stay plain.
        match features.kind.unwrap_or_else(|| chance.pick(&KINDS)) {
            Kind::Plain => call.is_fenced = chance.one_in(3),
            Kind::Unfair => call.is_fair = chance.one_in(6),
            Kind::Permits => {
                call.keys = &[SEMAPHORE_KEY];
                call.permits = 2;
            }
            Kind::Shared => call.is_shared = chance.below(5) < 3,
            Kind::Keys => {
                let both: [&[&str]; 4] =
                    [&[MAIN_KEY], &[OTHER_KEY], &[MAIN_KEY, OTHER_KEY], &[OTHER_KEY, MAIN_KEY]];
                call.keys = chance.pick(&both);
            }
            Kind::Once | Kind::Election if chance.one_in(5) => {}
            Kind::Once => call.form = Form::Once { succeeds: !chance.one_in(4) },
            Kind::Election => {
                call.form = Form::Election { terms: chance.between(1, 2) };
                call.wait = None;
            }
        }
        call
    }

    /// Returns the call's `lock_delay` or its documented default.
    pub(super) fn effective_lock_delay_ms(&self) -> u64 {
        let has_default = self.permits == 1 && !self.is_shared && !matches!(self.form, Form::Election { .. });
        self.lock_delay_ms.unwrap_or(if has_default { 4000 } else { 0 })
    }

    pub(super) fn is_in_first_process(&self) -> bool {
        FIRST_PROCESS.contains(&self.lane)
    }
}
