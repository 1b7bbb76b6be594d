//! Divides the connection's time between the blocked keys.
//!
//! Other processes can keep a *busy* key's slot locked without a gap, so a retry that does not wait in the slot's queue
//! starves. But a wait for a *stuck* key, whose slot is held by a commit that hangs, delays all other keys in vain. Both
//! get the same reply from the server, so a key only counts as busy while its retries keep succeeding. All other
//! blocked keys are *suspects*. They share one budget, so any number of them takes only a part of the connection's time.
//!
//! A wait ends at the lock timeout of 100 ms in `schema/batches.sql`, and the next retry joins the slot's queue at the
//! back. So if the commits ahead of a retry take longer than that in total, the managers get their turns at random.

use std::{cmp::Reverse, collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::{
    job::{Job, MAX_BATCH_LEN},
    operation::KeyId,
};
use crate::util::sys::HashMap;

/// For how long a key counts as busy after a successful retry. Slow commits can make several waits in a row time out.
const BUSY_PERIOD: Duration = Duration::from_secs(1);

/// The suspects' budget: one wait of 100 ms may time out in each interval, after an initial burst.
const TIMEOUT_INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT_BURST: u32 = 4;

/// How many waits in a row a suspect gets before the next suspect has its turn.
const WAITS_PER_TURN: u32 = 4;

/// How many suspects a retry tries without a wait, unless a suspect has just succeeded. Each costs a lock timeout of 1 ms.
const MAX_PROBED_SUSPECTS: usize = 8;

/// For how long a key's history outlives its jobs, because callers retry with new jobs.
const HISTORY_TTL: Duration = Duration::from_secs(10);

/// What has happened to a key since its latest successful retry, or else since it was first blocked.
struct History {
    since: Instant,
    has_succeeded: bool,
    timeouts: u32,
    awaited_at: Option<Instant>,
    blocked_at: Instant,
}

impl History {
    fn is_busy(&self, now: Instant) -> bool {
        self.has_succeeded && now < self.since + BUSY_PERIOD
    }
}

/// The keys of one retry.
pub(super) struct Retry {
    pub(super) keys: Vec<Option<KeyId>>,
    /// The only key for whose slot the batch waits, because every wait delays the other keys.
    pub(super) awaited_key: Option<KeyId>,
}

pub(super) struct Turns {
    histories: HashMap<Option<KeyId>, History>,
    /// When the suspects have their whole budget again.
    refilled_at: Instant,
    /// How many suspects the next retry tries. While suspects succeed, the others are probably not stuck either:
    /// slow commits block many keys briefly, and those would arrive faster than a few probes can clear them.
    probes: usize,
}

impl Turns {
    pub(super) fn new(now: Instant) -> Self {
        Self { histories: HashMap::default(), refilled_at: now, probes: MAX_PROBED_SUSPECTS }
    }

    /// Chooses the keys to retry: the busy keys, the awaited key, and the first suspects.
    pub(super) fn next_retry(&mut self, blocked: &VecDeque<Job>, now: Instant) -> Retry {
        self.histories.retain(|_, history| now < history.blocked_at + HISTORY_TTL);
        let (mut keys, mut suspects) = (Vec::new(), 0);
        let probes = std::mem::replace(&mut self.probes, MAX_PROBED_SUSPECTS);
        let mut needs_slot = HashMap::default();
        for job in blocked {
            let key = job.operation.key_id;
            let history = self.histories.entry(key).or_insert(History {
                since: job.since,
                has_succeeded: false,
                timeouts: 0,
                awaited_at: None,
                blocked_at: now,
            });
            history.blocked_at = now;
            let is_busy = history.is_busy(now);
            if (is_busy || suspects < probes) && !keys.contains(&key) {
                keys.push(key);
                suspects += usize::from(!is_busy);
            }
            // Reads take no slot, and a wait for the slot does not help against locked rows.
            if job.operation.owner.is_some() {
                needs_slot.entry(key).or_insert(!job.has_locked_rows);
            }
        }
        let candidates = blocked.iter().map(|job| job.operation.key_id);
        let awaited_key = self.choose(candidates.filter(|key| needs_slot.get(key) == Some(&true)), now);
        keys.extend(awaited_key.map(Some));
        Retry { keys, awaited_key }
    }

    /// The busy keys take turns with each other, and with one suspect if the budget allows that.
    fn choose(&self, candidates: impl Iterator<Item = Option<KeyId>>, now: Instant) -> Option<KeyId> {
        let (busy, suspects): (Vec<_>, Vec<_>) =
            candidates.map(|key| (key, &self.histories[&key])).partition(|(_, history)| history.is_busy(now));
        let has_budget = self.refilled_at < now + TIMEOUT_BURST * TIMEOUT_INTERVAL;
        // The suspect that has been blocked for the shortest time is the least likely to be stuck.
        let suspect = suspects
            .into_iter()
            .filter(|_| has_budget)
            .min_by_key(|(_, history)| (history.timeouts / WAITS_PER_TURN, Reverse(history.since)));
        busy.into_iter().chain(suspect).min_by_key(|(_, history)| history.awaited_at)?.0
    }

    /// Records that a retry has waited for the key's slot. Only a suspect's timeout is charged to the budget.
    pub(super) fn on_wait(&mut self, key: KeyId, has_timed_out: bool, now: Instant) {
        let Some(history) = self.histories.get_mut(&Some(key)) else { return };
        history.awaited_at = Some(now);
        if has_timed_out && !history.is_busy(now) {
            history.timeouts += 1;
            self.refilled_at = self.refilled_at.max(now) + TIMEOUT_INTERVAL;
        }
    }

    /// Records that a retry has run an operation for the key.
    pub(super) fn on_success(&mut self, key: Option<KeyId>, now: Instant) {
        if let Some(history) = self.histories.get_mut(&key) {
            if !history.is_busy(now) {
                self.probes = MAX_BATCH_LEN;
            }
            *history = History { since: now, has_succeeded: true, timeouts: 0, ..*history };
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::{super::operation::Operation, *};
    use crate::types::{key::Key, token::OwnerToken};

    const WAIT: Duration = Duration::from_millis(100);

    fn job(name: &str, now: Instant) -> Job {
        let operation = Operation::release(&Key::stored("", name), &OwnerToken::random());
        Job::new((operation, oneshot::channel().0), now)
    }

    /// Returns new jobs, as callers that retry send them.
    fn stuck_jobs(count: usize, now: Instant) -> VecDeque<Job> {
        (0..count).map(|n| job(&format!("stuck:{n}"), now)).collect()
    }

    /// Runs a retry whose wait times out, and returns the awaited key.
    fn time_out(turns: &mut Turns, jobs: &VecDeque<Job>, now: &mut Instant) -> Option<KeyId> {
        let awaited_key = turns.next_retry(jobs, *now).awaited_key;
        *now += WAIT;
        awaited_key.inspect(|&key| turns.on_wait(key, true, *now))
    }

    #[test]
    fn any_number_of_stuck_keys_shares_one_budget() {
        for count in [1, 10, 640] {
            let mut now = Instant::now();
            let mut turns = Turns::new(now);
            let waits = (0..100).filter_map(|_| time_out(&mut turns, &stuck_jobs(count, now), &mut now));
            assert!((20..=25).contains(&waits.count()));
            let keys = turns.next_retry(&stuck_jobs(count, now), now).keys;
            assert!((1..=MAX_PROBED_SUSPECTS + 1).contains(&keys.len()));
        }
    }

    #[test]
    fn a_busy_key_keeps_its_turns_among_stuck_keys_although_most_of_its_waits_time_out() {
        let mut now = Instant::now();
        let (mut turns, mut jobs) = (Turns::new(now), stuck_jobs(64, now));
        for _ in 0..20 {
            time_out(&mut turns, &jobs, &mut now);
        }
        jobs.push_back(job("busy", now));
        let (busy, mut waits) = (jobs[64].operation.key_id, 0);
        for _ in 0..100 {
            if time_out(&mut turns, &jobs, &mut now) == busy {
                waits += 1;
                if waits % 3 == 0 {
                    turns.on_success(busy, now);
                }
            }
        }
        assert!(waits >= 60, "{waits}");
    }

    #[test]
    fn busy_keys_take_turns_unless_their_rows_are_locked_and_become_suspects_if_they_get_stuck() {
        let mut now = Instant::now();
        let mut turns = Turns::new(now);
        let mut jobs: VecDeque<_> = ["rows", "rows", "a", "a", "b"].map(|name| job(name, now)).into();
        jobs[0].has_locked_rows = true;
        for key in turns.next_retry(&jobs, now).keys {
            turns.on_success(key, now);
        }
        let [a, b] = [2, 4].map(|at| jobs[at].operation.key_id);
        assert_eq!([(); 8].map(|()| time_out(&mut turns, &jobs, &mut now)), [a, b, a, b, a, b, a, b]);
        assert!((0..100).filter_map(|_| time_out(&mut turns, &jobs, &mut now)).count() < 30);
    }

    /// With slow commits, each batch meets dozens of keys that another process is just committing.
    #[test]
    fn a_retry_tries_a_whole_batch_of_suspects_only_while_suspects_succeed() {
        let now = Instant::now();
        let (mut turns, jobs) = (Turns::new(now), stuck_jobs(100, now));
        let key = turns.next_retry(&jobs, now).keys[0];
        turns.on_success(key, now);
        assert!(turns.next_retry(&jobs, now).keys.len() >= 64);

        // The key is busy by now, so its next success says nothing about the suspects.
        turns.on_success(key, now);
        assert!(turns.next_retry(&jobs, now).keys.len() <= MAX_PROBED_SUSPECTS + 2);
    }

    #[test]
    fn the_history_of_a_key_that_is_no_longer_blocked_expires() {
        let now = Instant::now();
        let mut turns = Turns::new(now);
        turns.next_retry(&stuck_jobs(100, now), now);
        turns.next_retry(&stuck_jobs(1, now), now + HISTORY_TTL);
        assert_eq!(turns.histories.len(), 1);
    }
}
