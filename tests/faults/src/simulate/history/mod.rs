//! What happens in a schedule, and the checks that can be made at once.
//!
//! All times are in us since the world began. Each note of a call has a number, which orders the notes of one
//! time.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use distlock_core::{__private::names_on_server, Key};
use tokio::time::Instant;

use super::{
    hosts::FORKED,
    plan::{Asks, Call, KEYS, Plan, Wait},
    server::{Handled, commands::Session},
};
use crate::judge::{Held, once::Skip};

mod disturbances;
mod keys;
mod lock_delay;
mod once;
mod passed_on;
mod readers;
mod waiting;

use keys::KeyWatch;
use lock_delay::Delay;
pub use waiting::{EXEMPTIONS, Exemption};

/// The owner of the permits that a schedule [blocks](Plan::blocked_locks).
pub const BLOCKER: &[u8] = b"018f3a52-0000-8000-8000-00000000000a blocker";

/// Tells a call from another.
pub type CallId = usize;

/// The name of a lock on the server. The permits of a key are locks of their own, each [`KEYS`] behind the one
/// before. Without `lock:` the name of the first is the key's name for distlock.
///
/// # Panics
/// Never: the name is a key's, and text.
#[must_use]
pub fn lock_name(lock: usize) -> String {
    let key = Key::new("lock", &format!("k{}", lock % KEYS)).expect("a key");
    let [name, ..] = names_on_server(&key.at_permit(lock / KEYS));
    String::from_utf8(name).expect("text")
}

/// A call and what became of it. Each key of a call has a record, and so has each term of a leader.
#[derive(Clone, Debug)]
pub struct CallRecord {
    pub process: u32,
    /// The place of its lane in the process, unless it moves to another.
    lane: Option<usize>,
    pub plan: Call,
    pub started: Stamp,
    pub granted: Option<Granted>,
    /// The latest time at which its lease was seen to be valid.
    last_valid: Option<Stamp>,
    /// Until when it believes in its lease, as far as it was asked.
    valid_until: u64,
    /// Like `valid_until`, but a shutdown does not reset it, because the server still has the lease.
    leased_until: u64,
    /// Set if its function was cancelled, and may have a lock delay.
    delay: Option<Delay>,
    /// Its lease was seen to be lost.
    pub is_lost: bool,
    /// Another call was granted the key after this one.
    superseded_by: Option<CallId>,
    /// The body has ended, or the guard was given back.
    pub ended: Option<Stamp>,
    /// Its function has succeeded, so a completion record may be stored.
    succeeded: Option<Stamp>,
    /// Its release has confirmed that its work is done.
    done: Option<Stamp>,
    /// How many writings its body has read, if the resource accepted its token.
    read: Option<usize>,
    /// It failed with `LockError::Busy` for this key.
    is_busy: bool,
    pub returned: Option<Stamp>,
}

impl CallRecord {
    fn new(process: u32, lane: Option<usize>, plan: Call, started: Stamp) -> Self {
        Self {
            process,
            lane,
            plan,
            started,
            granted: None,
            last_valid: None,
            valid_until: 0,
            leased_until: 0,
            delay: None,
            is_lost: false,
            superseded_by: None,
            ended: None,
            succeeded: None,
            done: None,
            read: None,
            is_busy: false,
            returned: None,
        }
    }

    /// Whether the call is known to wait for this key. One for all keys may wait for another, and a leader may pause.
    fn is_waiting(&self) -> bool {
        self.plan.asks == Asks::OneKey
            && self.plan.wait != Wait::None
            && self.granted.is_none()
            && self.returned.is_none()
    }
}

/// When something was noted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Stamp {
    pub at: u64,
    /// Orders all notes.
    number: u64,
}

/// A grant as the caller sees it first.
#[derive(Clone, Debug)]
pub struct Granted {
    pub when: Stamp,
    token: Option<u64>,
    /// The lock's value on the server at that time.
    value: Vec<u8>,
}

/// The history of a schedule.
#[derive(Clone, Debug)]
pub struct History {
    began: Instant,
    ended: Option<u64>,
    pub plan: Plan,
    pub calls: Vec<CallRecord>,
    /// The calls that found a completion record.
    pub skips: Vec<Skip>,
    pub violations: Vec<String>,
    /// All that has happened in words, if it is wanted.
    pub lines: Option<Vec<String>>,
    /// The commands that the server has handled, if the history is wanted in words.
    pub sent: Vec<Vec<Vec<u8>>>,
    pub commands: u64,
    /// How often a reader was granted a key that another reader held.
    pub reader_overlaps: u64,
    /// How many late completion records the server has accepted.
    pub late_records: u64,
    /// Since when the faults are over, so that bounds hold.
    pub calm_from: u64,
    number: u64,
    /// A resource that accepts writes by fencing tokens, as users build one: the highest token that it was
    /// shown, and how many writings it has accepted. It is guarded by key 0.
    resource: (u64, usize),
    keys: Vec<KeyWatch>,
    /// When each process stood still: from, until.
    stills: BTreeMap<u32, Vec<(u64, u64)>>,
    /// When the server may have ended leases before their time.
    cuts: Vec<u64>,
    has_stepped_back: bool,
    has_lost_data: bool,
    gone: BTreeMap<u32, u64>,
    /// The processes whose manager was shut down.
    shut_down: BTreeSet<u32>,
    /// When the shutdown of each process began.
    given_up: BTreeMap<u32, u64>,
    /// When faults begin and end, in the order of their beginnings.
    disturbances: Vec<(u64, u64)>,
    /// The state of the server that was looked at.
    seen_version: usize,
}

impl History {
    /// The empty history of a schedule that begins now.
    #[must_use]
    pub fn new(plan: &Plan, in_words: bool) -> Self {
        Self {
            began: Instant::now(),
            ended: None,
            keys: (0..KEYS * plan.permits).map(KeyWatch::new).collect(),
            calm_from: plan.faults_end(),
            disturbances: plan.disturbances(),
            lines: in_words.then(Vec::new),
            plan: plan.clone(),
            calls: Vec::new(),
            skips: Vec::new(),
            violations: Vec::new(),
            sent: Vec::new(),
            commands: 0,
            reader_overlaps: 0,
            late_records: 0,
            number: 0,
            resource: (0, 0),
            stills: BTreeMap::new(),
            cuts: Vec::new(),
            has_stepped_back: false,
            has_lost_data: false,
            gone: BTreeMap::new(),
            shut_down: BTreeSet::new(),
            given_up: BTreeMap::new(),
            seen_version: 0,
        }
    }

    /// The time since the world began, in us. It stands still after the end.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.ended.unwrap_or_else(|| u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    /// Notes the end of the schedule.
    pub fn end(&mut self) {
        self.ended = Some(self.now());
    }

    /// Notes anything.
    pub fn note(&mut self, what: fmt::Arguments<'_>) {
        let now = ms(self.now());
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{now:>10.3} ms  {what}"));
        }
    }

    fn stamp(&mut self) -> Stamp {
        self.number += 1;
        Stamp { at: self.now(), number: self.number }
    }

    /// Notes that a promise was broken.
    pub fn violated(&mut self, what: impl fmt::Display) {
        self.note(format_args!("VIOLATION {what}"));
        self.violations.push(format!("{:.3} ms: {what}", ms(self.now())));
    }

    /// Notes a command that the server has handled.
    pub fn handled(&mut self, session: Session, handled: &Handled) {
        self.commands += 1;
        self.late_records += u64::from(once::is_late_record(handled));
        if self.lines.is_some() {
            self.sent.push(handled.words.clone());
            let words: Vec<_> = handled.words.iter().map(|word| shown(word)).collect();
            let reply = shown(format!("{:?}", handled.reply).as_bytes());
            self.note(format_args!("#{session} {} -> {reply}", words.join(" ")));
        }
    }

    /// Notes the beginning of a call, which stays in the lane at this place of its process, or moves.
    pub fn call_started(&mut self, process: u32, lane: Option<usize>, plan: &Call) -> CallId {
        let id = self.calls.len();
        self.note(format_args!("call {id} of process {process} begins: {plan:?}"));
        let started = self.stamp();
        self.calls.push(CallRecord::new(process, lane, plan.clone(), started));
        id
    }

    /// Notes that a leader begins a term. The record of its term before gets another id.
    pub fn term_began(&mut self, id: CallId) {
        let call = &mut self.calls[id];
        let Some(ended) = call.ended else { return };
        let next = CallRecord::new(call.process, call.lane, call.plan.clone(), ended);
        let before = std::mem::replace(call, next);
        self.calls.push(CallRecord { returned: Some(ended), ..before });
    }

    /// Notes that the call has its lock, which it believes in for `remaining`. `on_server` is the lock there,
    /// with its end. From now on the call's key is the permit that it has.
    pub fn granted(
        &mut self,
        id: CallId,
        permit: usize,
        token: Option<u64>,
        remaining: u64,
        on_server: Option<(Vec<u8>, u64)>,
    ) {
        let (now, valid_until) = (self.now(), self.now() + remaining);
        self.note(format_args!("call {id} has its lock for {:.3} ms, token {token:?}", ms(remaining)));
        self.waited(self.calls[id].plan.key);
        self.check_order(id);
        self.calls[id].plan.key += KEYS * permit;
        let key = self.calls[id].plan.key;
        self.check_once(id);
        if self.shut_down.contains(&self.calls[id].process) {
            self.violated(format!("call {id} is granted its lock after its manager was shut down"));
        }
        // The server may have lost the lease since it granted it: the call may hear of its grant late, or
        // have the lease of another call.
        let has_lease = remaining > 0 && !self.is_excused(id);
        if has_lease {
            self.check_delay_has_ended(id);
            self.check_finished_work_keeps_its_key(id);
        }
        let others = if has_lease { 0..self.calls.len() } else { 0..0 };
        for other in others {
            let call = &self.calls[other];
            if other == id || call.plan.key != key || call.granted.is_none() || call.ended.is_some() {
                continue;
            }
            if call.plan.shared && self.calls[id].plan.shared {
                self.reader_overlaps += u64::from(call.valid_until > now);
                continue;
            }
            if call.valid_until > now && !self.is_excused(other) {
                let until = ms(call.valid_until);
                self.violated(format!(
                    "two holders: call {id} is granted key {key}, which call {other} has until {until:.3} ms"
                ));
            } else if self.must_have_ended(other) {
                self.violated(format!(
                    "call {id} is granted key {key}, and the body of call {other} has not ended"
                ));
            }
            self.calls[other].superseded_by = Some(id);
        }
        let when = self.stamp();
        let value = on_server.as_ref().map(|(value, _)| value.clone()).unwrap_or_default();
        self.check_prompt_start(id, &value);
        self.calls[id].granted = Some(Granted { when, token, value });
        self.calls[id].valid_until = valid_until;
        if remaining > 0 {
            self.observed(id, remaining, on_server);
        }
        if let Some(token) = token
            && self.is_accepted(token)
        {
            self.calls[id].read = Some(self.resource.1);
        }
    }

    /// Notes that the call's lease is seen to be valid, for `remaining`.
    pub fn observed(&mut self, id: CallId, remaining: u64, on_server: Option<(Vec<u8>, u64)>) {
        let when = self.stamp();
        let valid_until = when.at + remaining;
        self.calls[id].last_valid = Some(when);
        self.calls[id].valid_until = valid_until;
        self.calls[id].leased_until = valid_until;
        let believes = format!("call {id} believes in its lease");
        if self.calls[id].is_lost {
            self.violated(format!("{believes}, which was lost before"));
        }
        if self.is_excused(id) {
            return;
        }
        if let Some(other) = self.calls[id].superseded_by {
            self.violated(format!("{believes} after call {other} was granted the key"));
        }
        let value = self.calls[id].granted.as_ref().map(|granted| &granted.value);
        match on_server {
            Some((found, _)) if self.calls[id].plan.shared && !readers::is_stand_in(&found) => {
                self.violated(format!("{believes} as a reader, and the lock is not open to readers"));
            }
            // The server counts whole ms.
            Some((found, ends)) if value == Some(&found) && ends + 1000 >= valid_until => {}
            Some((found, ends)) if value == Some(&found) => {
                let (ends, until) = (ms(ends), ms(valid_until));
                self.violated(format!("{believes} until {until:.3} ms, which ends at {ends:.3} ms"));
            }
            Some(_) => self.violated(format!("{believes}, and the server has another owner")),
            None => self.violated(format!("{believes}, and the key is free")),
        }
    }

    /// Notes that the call was released, and that its work is done if it has said so.
    pub fn done(&mut self, id: CallId) {
        self.calls[id].done = Some(self.stamp());
    }

    /// A call whose work was done before it began does not do it again, if clocks go alike.
    fn check_once(&mut self, id: CallId) {
        let (now, call) = (self.now(), &self.calls[id]);
        let has_done = |other: &CallRecord| {
            let (Some(done), Some(ended), Some(lasts)) = (other.done, other.ended, other.plan.once) else {
                return false;
            };
            let is_cut = self.has_lost_data || self.cuts.iter().any(|at| *at >= ended.at);
            other.plan.key == call.plan.key
                && done.number < call.started.number
                && now < ended.at + lasts * 1000
                && !is_cut
        };
        if call.plan.once.is_some()
            && self.plan.clocks_agree()
            && let Some(other) = self.calls.iter().position(has_done)
        {
            self.violated(format!("call {id} does again what call {other} has done"));
        }
    }

    /// Records that the call failed with `LockError::Busy` for this record's key.
    pub fn busy(&mut self, id: CallId) {
        self.calls[id].is_busy = true;
    }

    /// Notes that the call was refused because a holder with this label has the key.
    pub fn refused(&mut self, id: CallId, label: &str) {
        let CallRecord { process, plan, started, .. } = &self.calls[id];
        let may_hold = |(other, call): (CallId, &CallRecord)| {
            let lasts = 2 * call.plan.ttl * 1000;
            // A fault may have held its last command up.
            let is_over = call.returned.is_some_and(|when| when.at.max(self.calm_from) + lasts < started.at);
            // The child of a fork has the label of its parent.
            let is_own = [*process, FORKED].contains(&call.process);
            other != id && is_own && call.plan.key % KEYS == plan.key && !is_over
        };
        if label == format!("process-{process}") && !self.calls.iter().enumerate().any(may_hold) {
            self.violated(format!("call {id} is refused because of its own lease"));
        }
    }

    /// Notes that a call answers that its lease was lost, perhaps because its keeper has ended.
    pub fn lost_lease(&mut self, id: CallId, is_shut_down: bool) {
        if self.plan.keeps_leases() {
            self.violated(format!("call {id} has lost its lease, and no renewal came too late"));
        }
        if is_shut_down && !self.plan.shuts_down().contains(&self.calls[id].process) {
            self.violated(format!("call {id} has lost its lease by a shutdown, and there was none"));
        }
    }

    /// Notes that the call's body has ended, whatever has become of its lease.
    pub fn ended(&mut self, id: CallId) {
        let call = &self.calls[id];
        let Some(granted) = call.granted.as_ref().filter(|_| call.ended.is_none()) else { return };
        if let Some(token) = granted.token {
            self.write(id, token);
        }
        self.calls[id].ended = Some(self.stamp());
        self.note(format_args!("call {id} ends"));
    }

    /// Notes the end of a call.
    pub fn returned(&mut self, id: CallId, outcome: &str) {
        self.waited(self.calls[id].plan.key);
        self.ended(id);
        self.calls[id].returned = Some(self.stamp());
        self.note(format_args!("call {id} returns: {outcome}"));
    }

    /// Whether the resource accepts a token: it was shown no higher one.
    fn is_accepted(&mut self, token: u64) -> bool {
        self.resource.0 = self.resource.0.max(token);
        token == self.resource.0
    }

    /// The body of a call writes to the resource, which it has read when it began. As if the lock were
    /// perfect, it must not undo a writing that it has not read.
    fn write(&mut self, id: CallId, token: u64) {
        let is_valid = self.calls[id].valid_until > self.now() && !self.is_excused(id);
        let may_repeat = self.has_stepped_back && self.has_lost_data;
        let is_accepted = self.is_accepted(token);
        if let Some(read) = self.calls[id].read.filter(|_| is_accepted) {
            self.resource.1 += 1;
            if self.resource.1 != read + 1 && !may_repeat {
                self.violated(format!("call {id} undoes a writing that its body has not read"));
            }
        } else if is_valid && !may_repeat {
            self.violated(format!("the resource refuses call {id}, whose lease is valid"));
        }
    }

    /// Calls of one runtime are served in their order, without faults. A call that is not fair is not.
    /// Whatever goes wrong, a call without `wait` overtakes no waiter.
    ///
    /// Permits are acquired concurrently, so a call may start before earlier waiters if there can be a permit for each.
    /// Readers do not share a runtime's queue with writers, so [`Self::check_new_readers`] checks their order.
    fn check_order(&mut self, id: CallId) {
        let call = &self.calls[id];
        let has_order = self.plan.is_quiet() || call.plan.wait == Wait::None;
        if !has_order || call.lane.is_none() || !call.plan.fair || call.plan.shared {
            return;
        }
        let is_passed_over = |other: &CallRecord| {
            other.started.number < call.started.number
                && (other.process, other.lane, other.plan.key) == (call.process, call.lane, call.plan.key)
                && (other.plan.fair, other.plan.wait) == (true, Wait::Forever)
                && other.is_waiting()
                && !other.plan.shared
                // It may just have learned that its work is done.
                && other.plan.once.is_none()
        };
        // A server that loses its data frees the blocked permits.
        let blocked = if self.has_lost_data { 0 } else { self.plan.blocked_locks().len() / KEYS };
        // Requests that wait for a runtime's first connection are sent in any order, so the first waiter's request
        // may not have been counted among a semaphore's holders yet.
        let has_connected = self.calls.iter().any(|other| {
            (other.process, other.lane) == (call.process, call.lane)
                && other.granted.as_ref().is_some_and(|granted| granted.when.number < call.started.number)
        });
        let unordered = usize::from(call.plan.permits > 1 && !has_connected);
        let mut passed_over = self.calls.iter().enumerate().filter(|(_, other)| is_passed_over(other));
        if let Some((other, _)) = passed_over.nth(call.plan.permits - blocked - 1 + unordered) {
            self.violated(format!("call {id} was served before call {other} of its runtime"));
        }
    }

    /// The writers as the judge wants them, by the numbers of their notes. A call whose lease the server may
    /// have cut short is left out, and so is one that never saw a valid lease.
    #[must_use]
    pub fn held(&self) -> Vec<Held> {
        self.held_by(|call| !call.shared)
    }

    /// Like [`held`](Self::held), for the readers.
    #[must_use]
    pub fn held_by_readers(&self) -> Vec<Held> {
        self.held_by(|call| call.shared)
    }

    fn held_by(&self, is_wanted: impl Fn(&Call) -> bool) -> Vec<Held> {
        let held = |(id, call): (CallId, &CallRecord)| {
            let (granted, until) = (call.granted.as_ref()?, call.last_valid?.number);
            let from = granted.when.number;
            let (key, token) = (call.plan.key as u64, granted.token.unwrap_or(0));
            (!self.is_excused(id)).then_some(Held { key, token, asked: from, leased: from, from, to: until })
        };
        self.calls.iter().enumerate().filter(|(_, call)| is_wanted(&call.plan)).filter_map(held).collect()
    }
}

/// A time in ms.
#[expect(clippy::cast_precision_loss, reason = "for people")]
fn ms(us: u64) -> f64 {
    us as f64 / 1000.0
}

fn shown(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes).replace('\u{1f}', "|").replace(['\r', '\n'], " ");
    match text.char_indices().nth(90) {
        Some((at, _)) => format!("{}..", &text[..at]),
        None => text,
    }
}
