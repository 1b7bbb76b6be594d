//! Checks that, without faults, a call only waits or fails with `LockError::Busy` for a reason.
//!
//! The reasons come from what the other calls did, and not from the server's state, so a lease that nobody uses is
//! no reason. Each reason lasts for a [`Span`]. A waiter's reasons must cover its whole wait, apart from gaps of a
//! few round trips. A `Busy` needs a reason at one moment of the call.

use super::{CallId, CallRecord, History, Stamp};
use crate::simulate::plan::{Asks, KEYS, Wait};

/// How many round trips a waiter may need to start once it has no reason to wait. Connecting takes four, a release
/// two, and a hand-over, opening the lock to readers and reading a completion record up to one each.
pub(super) const ROUND_TRIPS_TO_START: u64 = 10;

/// For how many round trips a call may have the key on the server before its grant and after its end. A release may
/// have to connect first.
const ROUND_TRIPS_IN_FLIGHT: u64 = 6;

/// A delay or a `Busy` that the manual allows. A test checks that the page still has the sentence.
#[derive(Clone, Copy, Debug)]
pub struct Exemption {
    /// The file's name in `docs/`.
    pub page: &'static str,
    pub sentence: &'static str,
    /// For how long the exemption outlasts its cause, in us.
    lasts: u64,
}

const FIRST_KEYS: Exemption = Exemption {
    page: "waiting.md",
    sentence: "A waiting call with `keys` holds the keys that sort first.",
    lasts: 0,
};
const LATER_KEYS: Exemption = Exemption {
    page: "waiting.md",
    sentence: "a key that sorts later can also be busy for a few round trips.",
    lasts: 0,
};
const WRITER_WAITS: Exemption =
    Exemption { page: "waiting.md", sentence: "Only a writer with `wait` holds back new readers.", lasts: 0 };
const WRITER_LEFT: Exemption = Exemption {
    page: "waiting.md",
    sentence: "If a waiting writer times out or is cancelled, the readers behind it can take 1.2 s to notice.",
    lasts: 1_200_000,
};
const INHERITED_POSITION: Exemption = Exemption {
    page: "waiting.md",
    sentence: "While readers hold the key, a writer gives up an inherited position within 2.4 s",
    lasts: 2_400_000,
};
const HANDED_TO_READER: Exemption = Exemption {
    page: "waiting.md",
    sentence: "on Redis also for one round trip while the key is handed to a waiting reader",
    lasts: 0,
};
const PERMIT_OVERLOOKED: Exemption = Exemption {
    page: "guarantees.md",
    sentence: "a large semaphore can overlook a free permit for 10 ms if it has just been full.",
    lasts: 10_000,
};
const PERMIT_NOTICED_LATE: Exemption = Exemption {
    page: "guarantees.md",
    sentence: "A waiting call notices such a permit within 100 ms.",
    lasts: 100_000,
};

/// All exemptions that the checks make.
pub const EXEMPTIONS: [Exemption; 8] = [
    FIRST_KEYS,
    LATER_KEYS,
    WRITER_WAITS,
    WRITER_LEFT,
    INHERITED_POSITION,
    HANDED_TO_READER,
    PERMIT_OVERLOOKED,
    PERMIT_NOTICED_LATE,
];

/// A period in us, including both ends.
#[derive(Clone, Copy)]
struct Span {
    from: u64,
    until: u64,
}

impl Span {
    fn at(moment: u64) -> Self {
        Self { from: moment, until: moment }
    }

    fn extended(self, by: u64) -> Self {
        Self { until: self.until + by, ..self }
    }

    fn overlap(self, other: Self) -> Option<Self> {
        let (from, until) = (self.from.max(other.from), self.until.min(other.until));
        (from <= until).then_some(Self { from, until })
    }

    /// Returns the longest part of this span that none of `spans` covers.
    fn longest_gap(self, spans: &[Self]) -> Self {
        let mut inside: Vec<_> = spans.iter().filter_map(|span| span.overlap(self)).collect();
        inside.sort_by_key(|span| span.from);
        inside.push(Self::at(self.until));
        let (mut longest, mut covered_until) = (Self::at(self.from), self.from);
        for span in inside {
            if span.from.saturating_sub(covered_until) > longest.len() {
                longest = Self { from: covered_until, until: span.from };
            }
            covered_until = covered_until.max(span.until);
        }
        longest
    }

    fn len(self) -> u64 {
        self.until - self.from
    }
}

/// Returns the periods that are in both lists.
fn overlaps(spans: &[Span], others: &[Span]) -> Vec<Span> {
    spans.iter().flat_map(|span| others.iter().filter_map(|other| span.overlap(*other))).collect()
}

/// Returns the periods in which at least `count` of the spans overlap.
fn at_once(spans: &[Span], count: usize) -> Vec<Span> {
    let starting_with = |&Span { from, .. }: &Span| {
        let running = spans.iter().filter(|span| (span.from..=span.until).contains(&from));
        let mut ends: Vec<_> = running.map(|span| span.until).collect();
        ends.sort_unstable();
        Some(Span { from, until: *ends.iter().nth_back(count - 1)? })
    };
    spans.iter().filter_map(starting_with).collect()
}

impl CallRecord {
    fn may_wait(&self) -> bool {
        self.plan.wait != Wait::None
    }

    /// Whether the call was refused at once, and so never had the key or a place in its queue.
    fn was_turned_away(&self) -> bool {
        !self.may_wait() && self.is_busy
    }

    /// Whether this call's guard was gone before `later` started on the same manager. Its release may still be in
    /// flight, but must not make a call without `wait` busy.
    fn is_out_of_the_way_of(&self, later: &Self) -> bool {
        let order = |stamp: Stamp| (stamp.at, stamp.number);
        let has_returned = self.returned.is_some_and(|returned| order(returned) < order(later.started));
        let is_delayed = self.delay.is_some();
        let has_held = self.granted.is_some() && self.plan.at_least == 0 && !is_delayed;
        has_held && has_returned && self.process == later.process && !later.may_wait()
    }
}

impl History {
    /// Returns the calls that waited or got `Busy` without a reason. Only judges schedules without faults.
    #[must_use]
    pub fn judge_waiting(&self) -> Vec<String> {
        if !self.plan.is_quiet() {
            return Vec::new();
        }
        let judge = |id| [self.judge_wait(id), self.judge_busy(id)];
        (0..self.calls.len()).flat_map(judge).flatten().collect()
    }

    /// Checks that a call which is granted its key now starts soon after the server gave it the key.
    ///
    /// [`judge_waiting`](Self::judge_waiting) misses such a delay while other calls come and go.
    pub(super) fn check_prompt_start(&mut self, id: CallId, owner: &[u8]) {
        let plan = &self.calls[id].plan;
        let watch = &self.keys[plan.key];
        // The lock's value is older than the call's turn if readers share it, if a holder has passed it on, and with
        // `FIRST_KEYS`.
        let is_older = plan.shared
            || self.holders_of(owner).next().is_some()
            || plan.asks == Asks::AllKeys && plan.key + 1 < KEYS;
        if !self.plan.is_quiet() || is_older || watch.holder.as_deref() != Some(owner) {
            return;
        }
        let delay = self.now() - watch.since;
        if delay > ROUND_TRIPS_TO_START * self.round_trip() {
            self.violated(format!("call {id} starts {} ms after the server gave it the key", delay / 1000));
        }
    }

    fn judge_wait(&self, id: CallId) -> Option<String> {
        let call = &self.calls[id];
        // A call for all keys is judged once, by its record of key 0.
        if !call.may_wait() || call.plan.asks == Asks::AllKeys && key_of(call) > 0 {
            return None;
        }
        let keys = if call.plan.asks == Asks::AllKeys { 0..KEYS } else { key_of(call)..key_of(call) + 1 };
        let reasons: Vec<_> = keys.flat_map(|key| self.reasons_to_wait(id, key)).collect();
        let gap = self.wait_of(call).longest_gap(&reasons);
        (gap.len() > ROUND_TRIPS_TO_START * self.round_trip()).then(|| {
            format!(
                "call {id} waits without a reason for {} ms, from {} ms",
                gap.len() / 1000,
                gap.from / 1000
            )
        })
    }

    fn reasons_to_wait(&self, id: CallId, key: usize) -> Vec<Span> {
        let call = &self.calls[id];
        let rivals = self.others(id, key).filter(|other| !(call.plan.shared && other.plan.shared));
        let holds: Vec<_> = rivals.filter_map(|other| self.hold_of(other, call)).collect();
        let mut reasons = at_once(&holds, self.usable_permits());

        // The queue has moved: an earlier call was served, or a call has left, perhaps with a lease to release.
        let moves_queue = |other: &&CallRecord| match other.granted {
            Some(_) => other.started.at <= call.started.at,
            None => !other.was_turned_away(),
        };
        let moments = self.others(id, key).filter(moves_queue).map(|other| self.wait_of(other).until);
        reasons.extend(moments.map(Span::at));

        let lock_all = self.others(id, key).filter(|other| other.plan.asks == Asks::AllKeys);
        let waits: Vec<_> = lock_all.map(|other| self.wait_of(other).extended(FIRST_KEYS.lasts)).collect();
        for later_key in key + 1..KEYS {
            let holders = self.others(id, later_key);
            let holds: Vec<_> = holders.filter_map(|other| self.hold_of(other, call)).collect();
            reasons.extend(overlaps(&waits, &holds));
        }

        if call.plan.shared {
            // Without readers that hold the key, it is the writer's turn, or this reader's.
            let readers = self.others(id, key).filter(|other| other.plan.shared);
            let holds: Vec<_> = readers.filter_map(|other| self.hold_of(other, call)).collect();
            reasons.extend(overlaps(&self.writers_ahead_of(id), &holds));
        }
        reasons
    }

    /// Returns the periods in which waiting writers may hold back this reader.
    fn writers_ahead_of(&self, id: CallId) -> Vec<Span> {
        let reader = &self.calls[id];
        let writers =
            || self.others(id, key_of(reader)).filter(|other| !other.plan.shared && other.may_wait());
        let holds_back = |writer: &CallRecord| {
            let wait = self.wait_of(writer).extended(WRITER_WAITS.lasts);
            let is_heir = |other: &CallRecord| {
                !std::ptr::eq(other, writer)
                    && other.process == writer.process
                    && (other.started.at..=self.wait_of(other).until).contains(&wait.until)
            };
            if writer.granted.is_some() {
                wait
            } else if writers().any(is_heir) {
                wait.extended(INHERITED_POSITION.lasts + WRITER_LEFT.lasts)
            } else if wait.until + self.in_flight() >= reader.started.at {
                wait.extended(WRITER_LEFT.lasts)
            } else {
                wait
            }
        };
        writers()
            .filter(|writer| writer.started.at <= reader.started.at + self.in_flight())
            .map(holds_back)
            .collect()
    }

    fn judge_busy(&self, id: CallId) -> Option<String> {
        let call = &self.calls[id];
        if !call.is_busy {
            return None;
        }
        let (key, wait) = (key_of(call), self.wait_of(call));
        let is_early = match call.plan.wait {
            Wait::None => false,
            Wait::For(ms) => wait.len() < ms * 1000,
            Wait::Forever => true,
        };
        if is_early {
            return Some(format!("call {id} gets `Busy` before its `wait` has elapsed"));
        }
        let claims: Vec<_> = self.others(id, key).filter_map(|other| self.claim_of(other, call)).collect();
        let mut reasons = at_once(&claims, self.usable_permits());
        // A call for all keys first requests them together, and holds the free ones until it has every reply.
        let lock_all = self.others(id, key).filter(|other| other.plan.asks == Asks::AllKeys);
        let requests = lock_all.map(|other| Span::at(other.started.at).extended(2 * self.in_flight()));
        reasons.extend(requests.map(|span| span.extended(LATER_KEYS.lasts)));
        if call.plan.shared && call.may_wait() {
            reasons.extend(self.writers_ahead_of(id));
        }
        overlaps(&reasons, &[wait])
            .is_empty()
            .then(|| format!("call {id} gets `Busy` for key {key} without a reason"))
    }

    /// Returns the period in which `other` may have the key or a permit, or has been promised it ahead of `call`.
    fn claim_of(&self, other: &CallRecord, call: &CallRecord) -> Option<Span> {
        if other.was_turned_away() || other.is_out_of_the_way_of(call) {
            return None;
        }
        let wait = self.wait_of(other);
        // A call that is cancelled or times out may just have been granted the key too.
        let around_grant = Span { from: wait.until.saturating_sub(self.in_flight()).max(wait.from), ..wait }
            .extended(self.in_flight());
        if other.plan.shared && call.plan.shared {
            return other.may_wait().then(|| around_grant.extended(HANDED_TO_READER.lasts));
        }
        let claims_while_waiting = if other.plan.asks == Asks::AllKeys {
            // See `FIRST_KEYS`. The call only waits for the last key while another call holds that key.
            key_of(other) + 1 < KEYS
        } else {
            // An earlier waiter, or for a reader any writer: see `WRITER_WAITS`.
            other.may_wait() && (other.started.at <= call.started.at || call.plan.shared)
        };
        let from = if claims_while_waiting { wait.from } else { around_grant.from };
        let until = self.hold_of(other, call).map_or(wait.until, |hold| hold.until);
        Some(Span { from, until }.extended(self.in_flight()))
    }

    /// Returns the period from the call's start until it was granted its key or gave up.
    fn wait_of(&self, call: &CallRecord) -> Span {
        let end = call.granted.as_ref().map(|granted| granted.when).or(call.returned);
        Span { from: call.started.at, until: end.map_or_else(|| self.now(), |end| end.at) }
    }

    /// Returns the period in which `holder` keeps its key or permit from `call`, including `at_least` and the lock delay.
    fn hold_of(&self, holder: &CallRecord, call: &CallRecord) -> Option<Span> {
        let from = holder.granted.as_ref()?.when.at;
        let hold = Span { from, until: self.kept_until(holder).unwrap_or_else(|| self.now()) };
        // Without faults, only the leases that `at_least` or a lock delay leaves behind expire.
        let expires = holder.ended.is_some_and(|ended| ended.at < hold.until);
        let overlooked = if call.may_wait() { PERMIT_NOTICED_LATE } else { PERMIT_OVERLOOKED };
        Some(if expires && self.plan.permits > 64 { hold.extended(overlooked.lasts) } else { hold })
    }

    /// Returns the records of the other calls for a key.
    fn others(&self, id: CallId, key: usize) -> impl Iterator<Item = &CallRecord> {
        // A call for all keys has a record for each, but its own hold only begins when its wait has ended.
        let is_other = move |(other, call): &(CallId, &CallRecord)| *other != id && key_of(call) == key;
        self.calls.iter().enumerate().filter(is_other).map(|(_, call)| call)
    }

    fn usable_permits(&self) -> usize {
        self.plan.permits - self.plan.blocked_locks().len() / KEYS
    }

    /// The longest round trip in us. Timers round each direction up to a whole ms.
    pub(super) fn round_trip(&self) -> u64 {
        2 * (self.plan.latency + 1000)
    }

    pub(super) fn in_flight(&self) -> u64 {
        ROUND_TRIPS_IN_FLIGHT * self.round_trip()
    }
}

/// Returns the call's key, whichever permit it was granted.
fn key_of(call: &CallRecord) -> usize {
    call.plan.key % KEYS
}
