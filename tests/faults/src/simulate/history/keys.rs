//! The keys as the server has them, while calls wait for them.

use std::collections::{BTreeMap, BTreeSet};

use super::{BLOCKER, CallRecord, History, lock_name, readers};
use crate::simulate::{
    bounds::RECORDS_PAUSE,
    hosts::FORKED,
    plan::{Asks, KEYS},
    server::data::{Data, Value, in_order},
};

/// A key as the server has it.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyWatch {
    /// The name of the lock on the server.
    pub(super) lock: String,
    /// Its value there; `None` while it is free.
    pub(super) holder: Option<Vec<u8>>,
    /// The owners of its readers.
    pub(super) readers: BTreeSet<Vec<u8>>,
    /// Since when it has that value.
    pub(super) since: u64,
    /// The waiters in its queue, each with its first time of arrival.
    arrivals: BTreeMap<Vec<u8>, f64>,
    /// The latest time at which a process held it that was gone or had stood still.
    excused_at: u64,
    longest: Longest,
}

/// The longest times, in us, for which something went on while a live call waited for a key.
#[derive(Clone, Copy, Debug, Default)]
pub struct Longest {
    /// The key was free, in schedules without faults or after them.
    pub free: u64,
    /// The key was held after the body of its holder.
    pub in_vain: u64,
    /// Nobody used the key, whatever the server has said of it.
    pub unused: u64,
}

/// The longest that a question takes to the server in a schedule without faults, in us.
pub(super) const TRAVELS: f64 = 100_000.0;

impl KeyWatch {
    pub(super) fn new(key: usize) -> Self {
        Self { lock: lock_name(key), ..Self::default() }
    }
}

impl History {
    /// The longest times of all keys.
    #[must_use]
    pub fn longest(&self) -> Longest {
        self.keys.iter().map(|watch| watch.longest).fold(Longest::default(), |one, other| Longest {
            free: one.free.max(other.free),
            in_vain: one.in_vain.max(other.in_vain),
            unused: one.unused.max(other.unused),
        })
    }

    /// The waiters of each key in the order of their arrival, where that order is checked: in schedules
    /// without faults. A waiter arrives when it is first in the queue, whatever its entry says later.
    #[must_use]
    pub fn queues(&mut self, data: &Data) -> Vec<Vec<(Vec<u8>, f64)>> {
        if !self.plan.is_quiet() {
            return Vec::new();
        }
        let queue = |watch: &mut KeyWatch| {
            let begins = format!("{}\u{1f}w", watch.lock).into_bytes();
            let order = data.keys().find(|name| name.starts_with(&begins));
            let Some(Value::Sorted(members)) = order.and_then(|order| data.peek(order)) else {
                watch.arrivals.clear();
                return Vec::new();
            };
            // An entry begins with its owner, which is two words.
            let owner = |entry: &Vec<u8>| {
                entry.splitn(3, |byte| *byte == b' ').take(2).collect::<Vec<_>>().join(&b' ')
            };
            let waiting: BTreeMap<_, _> =
                members.iter().map(|(entry, score)| (owner(entry), *score)).collect();
            watch.arrivals.retain(|owner, _| waiting.contains_key(owner));
            for (owner, score) in waiting {
                watch.arrivals.entry(owner).or_insert(score);
            }
            in_order(&watch.arrivals).into_iter().map(|(owner, came)| (owner.clone(), came)).collect()
        };
        self.keys.iter_mut().take(KEYS).map(queue).collect()
    }

    /// A waiter that has got its key was the first in its queue, as exactly as a question travels.
    pub fn first_is_served(&mut self, before: &[Vec<(Vec<u8>, f64)>], data: &Data) {
        for key in 0..self.keys.len() {
            let Some(holder) = self.holder_of(key, data) else { continue };
            // The permits of a key have one queue.
            let Some(queue) = before.get(key % KEYS) else { return };
            let Some((_, first)) = queue.first() else { continue };
            if queue.iter().any(|(owner, came)| *owner == holder && came - first > TRAVELS) {
                self.violated(format!("a waiter of key {key} was served before the first in the queue"));
            }
        }
    }

    fn holder_of(&self, key: usize, data: &Data) -> Option<Vec<u8>> {
        data.lease_of(self.keys[key].lock.as_bytes(), key / KEYS).map(|(owner, _)| owner)
    }

    /// Looks at the keys, if the server has changed.
    pub fn server_changed(&mut self, data: &Data) {
        if std::mem::replace(&mut self.seen_version, data.version) == data.version {
            return;
        }
        if let Some(name) = data.endless() {
            self.violated(format!("{} does not lapse", super::shown(name)));
        }
        for key in 0..self.keys.len() {
            let holder = self.holder_of(key, data);
            let readers =
                if key < KEYS { readers::on_server(data, &self.keys[key].lock) } else { BTreeSet::new() };
            if holder != self.keys[key].holder || readers != self.keys[key].readers {
                self.waited(key);
                self.keys[key].readers = readers;
            }
            if holder != self.keys[key].holder {
                self.check_kept_time(key, data);
                let now = self.now();
                let watch = &mut self.keys[key];
                (watch.holder, watch.since) = (holder, now);
            }
        }
    }

    /// Notes for how long calls have waited for a key in vain. What is longest is so before the key gets
    /// another holder, or a waiting call its end.
    pub(super) fn waited(&mut self, key: usize) {
        if self.keys[key].holder.as_deref() == Some(BLOCKER) {
            return;
        }
        self.waited_with(key, false);
        self.waited_with(key, true);
    }

    /// Measures the waits of the calls that use `once`, or of the others.
    fn waited_with(&mut self, key: usize, uses_once: bool) {
        let now = self.now();
        let paused = if uses_once && !self.plan.is_quiet() { RECORDS_PAUSE } else { 0 };
        let waiting = self
            .calls
            .iter()
            .filter(|call| self.waits(call, key, now) && call.plan.once.is_some() == uses_once);
        let Some(waits_since) = waiting.map(|call| self.live_since(call, now)).min() else { return };
        let KeyWatch { holder, since, .. } = &self.keys[key];
        let since = waits_since.max(*since);
        let (free, in_vain) = match holder {
            Some(holder) => (0, self.held_in_vain(key, holder, waits_since)),
            None if self.plan.is_quiet() || since > self.calm_from => (now - since, 0),
            None => (0, 0),
        };
        let unused = self.unused(key, waits_since);
        let longest = &mut self.keys[key].longest;
        longest.free = longest.free.max(free.saturating_sub(paused));
        longest.in_vain = longest.in_vain.max(in_vain);
        longest.unused = longest.unused.max(unused.saturating_sub(paused));
    }

    /// For how long a key is held after its body has ended, while a live call waits.
    fn held_in_vain(&self, key: usize, holder: &[u8], waits_since: u64) -> u64 {
        // A reader whose call never learned of its grant may keep the stand-in until its lease expires.
        if readers::is_stand_in(holder) && (self.plan.leaves_leases() || self.is_of_absent(key, self.now())) {
            return 0;
        }
        let is_holder = |call: &&CallRecord| {
            call.plan.key == key && call.granted.as_ref().is_some_and(|granted| granted.value == holder)
        };
        let mut last = None;
        for call in self.calls.iter().filter(is_holder) {
            // A lease may be left to another call.
            let Some(until) = self.kept_until(call) else { return 0 };
            last = last.max(Some(until));
        }
        // A release that a fault delays is sent again.
        let calm_from = if self.plan.is_mild() { 0 } else { self.calm_from };
        last.map_or(0, |last| self.now().saturating_sub(last.max(calm_from).max(waits_since)))
    }

    /// For how long nobody has used the key while a live call waits and no fault goes on.
    fn unused(&mut self, key: usize, waits_since: u64) -> u64 {
        let (now, mut left_at) = (self.now(), 0);
        for call in self.calls.iter().filter(|call| call.plan.key == key && call.granted.is_some()) {
            let Some(until) = self.kept_until(call) else { return 0 };
            left_at = left_at.max(until);
        }
        // A call for all keys keeps the lower ones while it waits for a higher one, and never the highest.
        let keeps =
            |call: &&CallRecord| call.plan.asks == Asks::AllKeys && call.granted.is_none() && key + 1 < KEYS;
        for call in self.calls.iter().filter(keeps) {
            left_at = left_at.max(call.returned.map_or(now, |returned| returned.at));
        }
        if self.is_of_absent(key, now) {
            self.keys[key].excused_at = now;
        }
        let begun = self.disturbances.iter().filter(|(from, _)| *from <= now);
        let disturbed_until = begun.map(|(_, until)| *until).max().unwrap_or(0);
        let since = left_at.max(waits_since).max(disturbed_until).max(self.keys[key].excused_at);
        now.saturating_sub(since)
    }

    /// Whether a key is held by a process that is gone or has stood still since: such a lease lasts for its ttl.
    fn is_of_absent(&self, key: usize, now: u64) -> bool {
        let KeyWatch { holder: Some(holder), readers, since, .. } = &self.keys[key] else { return false };
        let process_of = |owner: &Vec<u8>| -> Option<u32> {
            std::str::from_utf8(owner).ok()?.rsplit_once("process-")?.1.parse().ok()
        };
        let mut processes = std::iter::once(holder).chain(readers).filter_map(process_of);
        let is_absent = |process: u32| self.is_gone(process) || self.stood_still(process, *since, now) > 0;
        // The child of a fork has the label of its parent.
        processes.any(|process| is_absent(process) || process == 1 && is_absent(FORKED))
    }

    /// Since when a call waits in a process that runs.
    fn live_since(&self, call: &CallRecord, now: u64) -> u64 {
        let resumed = self.stills_of(call.process).iter().map(|(_, until)| *until);
        call.started.at.max(resumed.filter(|until| *until <= now).max().unwrap_or(0))
    }

    /// Until when a call that has ended keeps its key; `None` if it has not ended.
    pub(super) fn kept_until(&self, call: &CallRecord) -> Option<u64> {
        let granted = call.granted.as_ref()?.when.at;
        let ended = match (call.ended, self.gone.get(&call.process)) {
            (Some(ended), _) => ended.at,
            (None, gone) => gone? + call.plan.ttl * 1000,
        };
        let delayed_until = call.delay.map_or(0, |delay| delay.latest_end);
        Some(ended.max(granted + call.plan.at_least * 1000).max(delayed_until))
    }

    /// Whether a call waits for the key in a process that runs.
    fn waits(&self, call: &CallRecord, key: usize, now: u64) -> bool {
        call.plan.key == key % KEYS
            && call.is_waiting()
            && !self.is_gone(call.process)
            && !self.stills_of(call.process).iter().any(|(from, until)| (*from..*until).contains(&now))
    }
}
