//! Serves the newest acquires first while callers are leaving the backlog.
//!
//! If a caller leaves before its turn, or its job times out, the oldest of the other callers are about to leave too. In
//! arrival order, every grant would then come too late, and the callers' retries would keep the backlog that long forever.
//! So each such caller suspends that order for a few places, in which acquires are *deferred*: the other operations go
//! first, and acquires fill the rest of each batch. Those are the newest acquires if a caller has left since the previous
//! batch, and otherwise the oldest.
//!
//! A batch takes time in proportion to the jobs that have arrived since the previous one. Sorting or scanning the whole
//! backlog for each batch would lower the capacity just when it is needed.

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;

use super::{
    job::{Job, MAX_BATCH_LEN},
    operation::KeyId,
};
use crate::util::sys::HashMap;

/// How many places of a batch are reserved for deferred acquires, so that a hot key or steady reads cannot starve them. It
/// is less than half, so that a backlog of releases shrinks although each grant adds one.
const RESERVED_PLACES: usize = MAX_BATCH_LEN / 4;

/// For how many places of later batches a caller that leaves suspends the order of arrival. Releases take half of those
/// places, so a few cancellations must not suspend the order for a whole burst.
const PLACES_PER_CALLER: usize = 16;

/// When a job started to wait, and a number that breaks ties.
type Rank = (Instant, u64);

/// The deferred acquires. Each is the earliest unsent job of its key, so it can be sent at any time.
#[derive(Default)]
pub(super) struct Deferred {
    jobs: BTreeMap<Rank, Job>,
    ranks: HashMap<Option<KeyId>, Rank>,
    next_number: u64,
    /// For how many more places the other operations go before the deferred acquires.
    places_out_of_order: usize,
}

impl Deferred {
    pub(super) fn len(&self) -> usize {
        self.jobs.len()
    }

    /// Chooses the jobs of the next batch, and puts them at the front of `queue`. Defers the acquires that it passes.
    pub(super) fn choose_batch(&mut self, queue: &mut VecDeque<Job>, departed_callers: usize) {
        // The places of an earlier backlog do not carry over.
        let unused_places = if self.jobs.is_empty() { 0 } else { self.places_out_of_order };
        let places = unused_places + departed_callers * PLACES_PER_CALLER;
        self.places_out_of_order = places.saturating_sub(MAX_BATCH_LEN);
        let is_wanted = |job: &Job| !job.operation.is_withdrawn();
        let mut chosen: Vec<Job> = Vec::new();
        // The deferred acquires arrived before `queue`, except for jobs that an earlier batch has left at its front.
        let is_next = |job: &Job| queue.front().is_none_or(|queued| job.since <= queued.since);
        while places == 0
            && chosen.len() < MAX_BATCH_LEN
            && let Some(job) = self.pop_oldest_if(is_next)
        {
            chosen.extend(Some(job).filter(is_wanted));
        }
        while chosen.len() + self.len().min(RESERVED_PLACES) < MAX_BATCH_LEN
            && let Some(job) = queue.pop_front()
        {
            if !is_wanted(&job) {
                continue;
            }
            // The operations of one key keep their order, so a deferred acquire goes before a later job for its key.
            chosen.extend(self.remove(job.operation.key_id).filter(is_wanted));
            let is_first_of_key = || !chosen.iter().any(|earlier| job.operation.follows(&earlier.operation));
            if job.operation.may_be_deferred() && is_first_of_key() {
                self.insert(job);
            } else {
                chosen.push(job);
            }
        }
        while chosen.len() < MAX_BATCH_LEN
            && let Some(job) = if departed_callers > 0 { self.pop_newest() } else { self.pop_oldest() }
        {
            chosen.extend(Some(job).filter(is_wanted));
        }
        // The jobs that are not sent stay in `queue`, where timeouts are only looked for at the front.
        chosen.sort_by_key(|job| job.since);
        chosen.into_iter().rev().for_each(|job| queue.push_front(job));
    }

    /// Returns all jobs to the front of `queue`, in their order of arrival.
    pub(super) fn restore(&mut self, queue: &mut VecDeque<Job>) {
        while let Some(job) = self.pop_newest() {
            queue.push_front(job);
        }
    }

    /// Removes the oldest job if `condition` returns `true` for it.
    pub(super) fn pop_oldest_if(&mut self, condition: impl Fn(&Job) -> bool) -> Option<Job> {
        let (_, oldest) = self.jobs.first_key_value()?;
        if condition(oldest) { self.pop_oldest() } else { None }
    }

    fn pop_oldest(&mut self) -> Option<Job> {
        self.remove(self.jobs.first_key_value()?.1.operation.key_id)
    }

    fn pop_newest(&mut self) -> Option<Job> {
        self.remove(self.jobs.last_key_value()?.1.operation.key_id)
    }

    fn insert(&mut self, job: Job) {
        let rank = (job.since, self.next_number);
        self.next_number += 1;
        self.ranks.insert(job.operation.key_id, rank);
        self.jobs.insert(rank, job);
    }

    fn remove(&mut self, key: Option<KeyId>) -> Option<Job> {
        self.jobs.remove(&self.ranks.remove(&key)?)
    }
}
