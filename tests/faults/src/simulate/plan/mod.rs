//! A schedule: what the processes do, and what goes wrong. All of it is drawn from a seed.
//!
//! A new fault gets a variant of [`Fault`], a place in `Fault::of_kind`, and what it does in `Net::begin`
//! (the network and the server) or `Hosts::begin` (processes).

use std::{collections::BTreeSet, ops::Range};

use crate::chance::Chance;

mod faults;
mod late_records;
mod lock_delay;

use faults::Mix;
pub use faults::{Fault, seconds};

const MS: u64 = 1000;
const SECOND: u64 = 1_000_000;

/// How long a call waits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Wait {
    None,
    /// So many ms.
    For(u64),
    Forever,
}

/// How a call holds its lock, and how that ends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Form {
    /// A guard that is released.
    Released,
    /// A guard that is dropped.
    Dropped,
    /// A body that runs under the lock.
    Run,
}

/// What a call asks for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Asks {
    OneKey,
    /// All keys by `lock_all`. It names its own key first.
    AllKeys,
    /// Terms by `Election::run`, until one has run to its end.
    ToLead,
}

/// Which kinds of locks a schedule has. A seed has the same faults with each, except for `LateRecords`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kinds {
    /// Locks of one key, some with `once`.
    Plain,
    /// Each key has so many permits.
    Permits(usize),
    /// Calls for all keys and leaders, beside the plain ones.
    Mixed,
    /// Most calls are to a function with `once` and `replay`. The others are plain.
    Replay,
    /// Some calls are readers. The others are plain, which makes them writers.
    Shared,
    /// Most calls wait for one key with `fair = false`, so that they pass leases on. Some releases stall.
    Unfair,
    /// All calls have `once`, and the first ones finish during a long outage.
    LateRecords,
}

impl Kinds {
    /// One of each, with the options by which `faults simulate` runs it.
    pub const ALL: [(Self, &str); 8] = [
        (Self::Plain, ""),
        (Self::Mixed, "--mixed"),
        (Self::Permits(2), "--permits 2"),
        (Self::Permits(66), "--permits 66"),
        (Self::Replay, "--replay"),
        (Self::Shared, "--shared"),
        (Self::Unfair, "--unfair"),
        (Self::LateRecords, "--late-records"),
    ];
}

/// One call of a process. All durations are in ms.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent settings")]
pub struct Call {
    pub pause_before: u64,
    /// The number of the key.
    pub key: usize,
    pub asks: Asks,
    pub permits: usize,
    pub ttl: u64,
    pub wait: Wait,
    pub fair: bool,
    pub fenced: bool,
    /// The call is a reader.
    pub shared: bool,
    pub at_least: u64,
    /// `None` leaves the default.
    pub lock_delay: Option<u64>,
    /// The future of `LockGuard::run` is dropped after this time, and the guard is then released.
    pub run_dropped_after: Option<u64>,
    /// The call goes on in another runtime of its process after this time, if there is one.
    pub moves_after: Option<u64>,
    /// The call is dropped after this time, if it stays in its runtime or is a candidate in an election.
    pub dropped_after: Option<u64>,
    /// The body's awaits.
    pub body: Vec<u64>,
    pub form: Form,
    /// The future of its release is dropped after this time.
    pub release_dropped_after: Option<u64>,
    /// The future of its release is not polled for this time after its first poll, while its runtime keeps running.
    pub release_stalls_for: Option<u64>,
    /// For how long its work is done after a release; `None` if that is not noted.
    pub once: Option<u64>,
    /// The call is to a function with `replay`.
    pub replays: bool,
    /// The host is suspended for this time in the last poll of the body, so that this poll takes as long.
    pub blocks: Option<u64>,
}

impl Call {
    /// The numbers of its keys, in the order in which it names them.
    pub fn keys(&self) -> impl Iterator<Item = usize> {
        let count = if self.asks == Asks::AllKeys { KEYS } else { 1 };
        (self.key..self.key + count).map(|key| key % KEYS)
    }

    /// Makes the call one of a crowd on key 0. A lease is only passed on between calls with the same `ttl`.
    fn make_unfair(&mut self, ttl: u64, may_stall: bool, chance: &mut Chance) {
        (self.key, self.ttl, self.fair, self.fenced, self.once) = (0, ttl, false, false, None);
        self.pause_before %= 10;
        if self.wait == Wait::None {
            self.wait = Wait::Forever;
        }
        // Such a body ends before the next waiter has run, so its release yields.
        if chance.one_in(2) {
            self.body.clear();
        }
        // The background thread takes over after one to two seconds.
        if may_stall && chance.one_in(6) {
            self.release_stalls_for = Some(chance.between(1, 2500));
        }
    }
}

/// A whole schedule.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    /// How many lanes each process has.
    pub lanes: Vec<u32>,
    /// The second process is the child of a fork of the first.
    pub forks: bool,
    /// How many permits each key has. Without them, a fencing token is asked for on key 0.
    pub permits: usize,
    /// The calls of each task: its process, the place of its lane there, and its calls one after the other.
    pub tasks: Vec<(u32, usize, Vec<Call>)>,
    /// The faults, each with the time of its beginning in us.
    pub faults: Vec<(u64, Fault)>,
    /// A process stops at one of its polls: process, poll, us.
    pub stops: Vec<(u32, u64, u64)>,
    /// The longest that bytes usually are under way, in us.
    pub latency: u64,
    /// A poll in so many is put off; 0 for none.
    pub puts_off: u64,
}

/// How many keys there are.
pub const KEYS: usize = 2;

/// The least that a schedule has.
pub const ACQUISITIONS: usize = 30;

impl Plan {
    /// Draws the schedule of a seed, without [lock delays](Self::with_lock_delays).
    ///
    /// # Panics
    /// Never: what it counts is small.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let chance = &mut Chance::new(seed, 3);
        let processes = chance.pick(&[3, 3, 4]);
        let lanes: Vec<u32> = (0..processes).map(|_| chance.pick(&[1, 1, 2])).collect();
        let mut tasks: Vec<(u32, usize, Vec<Call>)> = Vec::new();
        for process in 1..=processes {
            let lanes = lanes[process as usize - 1] as usize;
            for task in 0..chance.between(2, 3) {
                let lane = usize::try_from(task).expect("few tasks") % lanes;
                tasks.push((process, lane, Vec::new()));
            }
        }
        // One schedule in ten has no faults, for what is only promised without. Two have only faults that no
        // call has to notice, one has only faults after which commands are sent again, and one only a server
        // that stands still.
        let severity = chance.below(10);
        let style = Style::draw(chance, severity);
        for number in 0..ACQUISITIONS + 2 {
            let task = number % tasks.len();
            tasks[task].2.push(style.call(chance));
        }
        // Drawn apart, so that older seeds keep their schedules.
        let remembers = &mut Chance::new(seed, 4);
        for call in tasks.iter_mut().flat_map(|(_, _, calls)| calls) {
            let may_remember = call.fair && call.at_least == 0;
            let window = remembers.pick(&[50, 500, 5000]);
            call.once = (remembers.one_in(4) && may_remember).then_some(window);
        }
        let mut stops = Vec::new();
        let faults = match severity {
            0 => Vec::new(),
            1..=2 => {
                let until = chance.pick(&[50, 4000]);
                let mut fault = || (chance.between(0, until) * MS, Fault::draw_mild(chance));
                (0..5).map(|_| fault()).collect()
            }
            // The server alone stands still.
            4 => {
                let until = chance.pick(&[100, 400, 4000]);
                (0..3).map(|_| (chance.between(0, until) * MS, Fault::draw_stop(chance))).collect()
            }
            3 => {
                let until = chance.pick(&[50, 1000, 5000]);
                let mut fault = || (chance.between(0, until) * MS, Fault::draw_prompt(chance, processes));
                (0..4).map(|_| fault()).collect()
            }
            _ => {
                if chance.one_in(3) {
                    let process = u32::try_from(chance.between(1, processes.into())).expect("few processes");
                    stops.push((process, chance.between(1, 1500), chance.between(50, 6000) * MS));
                }
                Mix::draw(chance, style.ttls[0]).faults(chance, processes)
            }
        };
        let latency = chance.pick(&[200, 900, 3000, 15_000, 15_000]);
        let puts_off = chance.pick(&[0, 0, 3, 10]);
        let forks = chance.one_in(3);
        Self { seed, lanes, forks, permits: 1, tasks, faults, stops, latency, puts_off }
    }

    /// Returns the permits that are taken before the schedule begins, numbered as locks.
    ///
    /// A schedule has too few calls to fill a large semaphore. So its calls only get permit 0, the permits from 64
    /// upwards, and with every other seed permit 1.
    #[must_use]
    pub fn blocked_locks(&self) -> Range<usize> {
        let first = if self.seed.is_multiple_of(2) { 1 } else { 2 };
        if self.permits > 64 { first * KEYS..64 * KEYS } else { 0..0 }
    }

    /// The same schedule with these kinds of locks. A call loses the settings that its kind excludes.
    #[must_use]
    pub fn with(mut self, kinds: Kinds) -> Self {
        if kinds == Kinds::LateRecords {
            return self.with_late_records();
        }
        let chance = &mut Chance::new(self.seed, 5);
        let percent_readers = Chance::new(self.seed, 6).pick(&[30, 60, 85]);
        let longest_ttl = self.ttls().max().unwrap_or(0);
        // The other schedules have bounds on how long a release may take.
        let may_stall = !self.is_mild() && !self.is_prompt();
        for call in self.tasks.iter_mut().flat_map(|(_, _, calls)| calls) {
            match kinds {
                Kinds::Unfair if !chance.one_in(8) => {
                    call.make_unfair(longest_ttl, may_stall, chance);
                    continue;
                }
                Kinds::Permits(permits @ 2..) => {
                    (self.permits, call.permits, call.fenced) = (permits, permits, false);
                }
                Kinds::Mixed if chance.one_in(3) => call.asks = Asks::AllKeys,
                Kinds::Mixed if chance.one_in(3) => {
                    (call.asks, call.form, call.wait) = (Asks::ToLead, Form::Run, Wait::Forever);
                    // A body that blocks its thread would lose each term.
                    (call.at_least, call.blocks) = (0, None);
                }
                Kinds::Replay if !chance.one_in(3) => {
                    (call.replays, call.once) = (true, Some(chance.pick(&[50, 500, 5000])));
                    (call.form, call.fair, call.fenced) = (Form::Run, true, false);
                    call.at_least = 0;
                    continue;
                }
                Kinds::Shared if chance.below(100) < percent_readers => {
                    (call.shared, call.fenced, call.at_least) = (true, false, 0);
                }
                _ => continue,
            }
            (call.fair, call.once) = (true, None);
        }
        self
    }

    /// When the last fault is over, in us. A stop at a poll is noted when it happens.
    ///
    /// A lease lasts for longer by all that the server's clock is set back.
    #[must_use]
    pub fn faults_end(&self) -> u64 {
        let set_back: u64 = self.faults.iter().map(|(_, fault)| fault.sets_back()).sum();
        self.faults.iter().map(|(at, fault)| at + fault.lasts()).max().unwrap_or(0) + set_back
    }

    /// When faults begin and end, in us. The others have to go on while a process stands still.
    #[must_use]
    pub fn disturbances(&self) -> Vec<(u64, u64)> {
        let stands = |fault: &Fault| matches!(fault, Fault::ProcessStops { .. } | Fault::LaneStops { .. });
        let faults = self.faults.iter().filter(|(_, fault)| !stands(fault));
        let ends = |(at, fault): &(u64, Fault)| {
            let end = if fault.sets_back() > 0 { self.faults_end() } else { at + fault.lasts() };
            (*at, end)
        };
        faults.map(ends).collect()
    }

    /// Whether the clocks of all processes and of the server go alike. They do not while a body blocks its
    /// thread.
    #[must_use]
    pub fn clocks_agree(&self) -> bool {
        let is_of_clock = |fault: &Fault| {
            matches!(fault, Fault::Suspend { .. } | Fault::ClockRate { .. } | Fault::ClockStep { .. })
        };
        !self.blocks() && self.stops.is_empty() && !self.faults.iter().any(|(_, fault)| is_of_clock(fault))
    }

    /// Returns how much the server's clock can gain on the hosts' clocks in this time, in us.
    #[must_use]
    pub fn largest_drift(&self, time: u64) -> u64 {
        self.faults.iter().map(|(_, fault)| time * fault.speeds_up() / SECOND).max().unwrap_or(0)
    }

    /// Whether nothing goes wrong.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.faults.is_empty() && self.stops.is_empty()
    }

    /// Whether nothing goes wrong that delays a release.
    #[must_use]
    pub fn is_mild(&self) -> bool {
        self.stops.is_empty() && self.faults.iter().all(|(_, fault)| fault.is_mild())
    }

    /// Whether no command arrives late, and no process stands still.
    #[must_use]
    pub fn is_prompt(&self) -> bool {
        self.stops.is_empty() && self.faults.iter().all(|(_, fault)| fault.is_prompt())
    }

    /// Whether a lease may be left to its ttl although its process runs: a command may reach the server after
    /// the lease that it asks for is over, and so after its process has given up to take it back, and a panic
    /// costs one lease.
    #[must_use]
    pub fn leaves_leases(&self) -> bool {
        let panics = |fault: &Fault| matches!(fault, Fault::Panic { .. });
        let delays: u64 = self.faults.iter().map(|(_, fault)| fault.delays()).sum();
        let stops: u64 = self.stops.iter().map(|(.., lasts)| lasts).sum();
        delays + stops >= self.ttls().min().unwrap_or(0) * MS
            || self.faults.iter().any(|(_, fault)| panics(fault))
    }

    /// Whether each renewal and claim arrives in time, so that no lease is lost.
    ///
    /// After 2 s another waiter may have had the key. If a question of the owner is unanswered, too, it
    /// cannot tell which of its grants a claim's answer is about, and gives the lease up.
    #[must_use]
    pub fn keeps_leases(&self) -> bool {
        let delays: u64 = self.faults.iter().map(|(_, fault)| fault.delays()).sum();
        !self.blocks()
            && !self.stalls_releases()
            && self.stops.is_empty()
            && self.faults.iter().all(|(_, fault)| fault.keeps_leases())
            && delays * 2 < self.ttls().min().unwrap_or(0) * MS
            && delays < 2 * SECOND
    }

    /// Whether a body blocks its thread.
    fn blocks(&self) -> bool {
        self.tasks.iter().any(|(_, _, calls)| calls.iter().any(|call| call.blocks.is_some()))
    }

    /// Whether a release stalls, perhaps until its lease has expired.
    fn stalls_releases(&self) -> bool {
        self.tasks.iter().any(|(_, _, calls)| calls.iter().any(|call| call.release_stalls_for.is_some()))
    }

    /// The processes whose manager is shut down.
    #[must_use]
    pub fn shuts_down(&self) -> BTreeSet<u32> {
        let process =
            |fault: &Fault| if let Fault::ShutDown { process } = fault { Some(*process) } else { None };
        self.faults.iter().filter_map(|(_, fault)| process(fault)).collect()
    }

    /// The ttls of all calls, in ms.
    pub fn ttls(&self) -> impl Iterator<Item = u64> {
        self.tasks.iter().flat_map(|(_, _, calls)| calls.iter().map(|call| call.ttl))
    }

    /// How many acquisitions it has.
    #[must_use]
    pub fn acquisitions(&self) -> usize {
        self.tasks.iter().map(|(_, _, calls)| calls.len()).sum()
    }
}

/// What the calls of a schedule have in common, so that schedules differ more than calls do.
struct Style {
    ttls: Vec<u64>,
    bodies: u64,
    /// The most awaits of a body.
    awaits: u64,
    pauses: u64,
    /// One call in so many does not wait, is dropped, or goes on in another runtime.
    impatient: u64,
    drops: u64,
    moves: u64,
    /// The longest after which a call is dropped, or goes on in another runtime.
    dropped_within: u64,
    /// A body in so many blocks its thread; 0 for none.
    blocks: u64,
}

impl Style {
    fn draw(chance: &mut Chance, severity: u64) -> Self {
        let ttls: [&[u64]; 5] =
            [&[300, 800], &[1500, 3000], &[3000, 10_000], &[400, 2500, 8000], &[20_000, 30_000]];
        let style = Self {
            // No lease ends while the server alone stands still.
            ttls: if severity == 4 { ttls[4] } else { chance.pick(&ttls) }.to_vec(),
            bodies: chance.pick(&[3, 30, 300, 1200]),
            awaits: chance.pick(&[4, 4, 4, 60]),
            pauses: chance.pick(&[1, 50, 800]),
            impatient: 8,
            drops: chance.pick(&[4, 8, 1000]),
            moves: 8,
            dropped_within: chance.pick(&[5, 50, 1500]),
            blocks: if severity > 4 && chance.one_in(8) { 8 } else { 0 },
        };
        if !chance.one_in(if severity == 0 { 2 } else { 4 }) {
            return style;
        }
        // Calls come and go while the commands of others are under way.
        Self {
            bodies: 20,
            awaits: 4,
            pauses: 50,
            impatient: 3,
            drops: 2,
            moves: 3,
            dropped_within: 50,
            ..style
        }
    }

    fn call(&self, chance: &mut Chance) -> Call {
        let key = usize::try_from(chance.below(KEYS as u64)).expect("few keys");
        let ttl = chance.pick(&self.ttls);
        let wait = match chance.below(8) {
            _ if chance.one_in(self.impatient) => Wait::None,
            1 => Wait::For(chance.between(1, 500)),
            2 => Wait::For(chance.between(500, 5000)),
            _ => Wait::Forever,
        };
        let awaits = chance.between(0, self.awaits);
        // A few holders of a fenced key want no token, so that a waiter may be the first that draws one.
        let fenced = key == 0 && !chance.one_in(6);
        let within = self.dropped_within;
        Call {
            pause_before: chance.below(self.pauses + 1),
            key,
            asks: Asks::OneKey,
            permits: 1,
            ttl,
            wait,
            fair: wait == Wait::None || fenced || chance.one_in(2),
            fenced,
            shared: false,
            at_least: if chance.one_in(8) { chance.between(1, ttl.min(3000)) } else { 0 },
            moves_after: chance.one_in(self.moves).then(|| chance.between(0, within)),
            dropped_after: chance.one_in(self.drops).then(|| chance.between(0, within)),
            body: (0..awaits).map(|_| chance.below(self.bodies.min(1 + 1600 / self.awaits))).collect(),
            form: chance.pick(&[Form::Released, Form::Dropped, Form::Run, Form::Run]),
            lock_delay: Some(0),
            run_dropped_after: None,
            once: None,
            replays: false,
            release_stalls_for: None,
            release_dropped_after: chance.one_in(self.drops).then(|| chance.between(0, 20)),
            blocks: (self.blocks > 0 && chance.one_in(self.blocks))
                .then(|| chance.between(200, 2 * ttl + 200)),
        }
    }
}
