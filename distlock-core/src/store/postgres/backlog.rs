//! The operations that wait to be sent, and the choice of the next batch.
//!
//! There are three queues, and a batch comes from one of them:
//!
//! - Renewals go first, so a renewal waits for at most one other batch, and an error in another operation cannot fail
//!   it.
//! - All other operations keep their order.
//! - An operation that the server could not run, because another transaction has locked its key, steps aside. The later
//!   operations for that key line up behind it, and all other keys carry on. [`Turns`] chooses the keys of each retry.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::{
    errors,
    job::{Job, MAX_BATCH_LEN, Request},
    operation::{Action, KeyId, Operation},
    turns::Turns,
};
use crate::{types::error::StoreError, util::backoff::Backoff};

/// The maximum size of a batch's keys and payloads. A larger operation is sent alone.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// The delays between attempts for blocked operations. Jitter keeps processes from taking turns in a fixed pattern.
const BLOCKED_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(2), Duration::from_millis(50)).with_jitter(0.5);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Queue {
    Renewals,
    Others,
    Blocked,
}

pub(super) struct Backlog {
    renewals: VecDeque<Job>,
    others: VecDeque<Job>,
    blocked: VecDeque<Job>,
    /// When the blocked operations are sent again.
    retry_at: Instant,
    blocked_backoff: Backoff,
    turns: Turns,
    /// The key for whose slot the latest batch waits, if that batch is a retry.
    awaited_key: Option<KeyId>,
    /// The queue of the latest batch.
    latest: Queue,
    /// Whether the blocked operations have had a turn since the others had one.
    has_retried: bool,
    /// How long a job may wait before it fails.
    timeout: Duration,
}

impl Backlog {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            renewals: VecDeque::new(),
            others: VecDeque::new(),
            blocked: VecDeque::new(),
            retry_at: Instant::now(),
            blocked_backoff: BLOCKED_BACKOFF,
            turns: Turns::new(Instant::now()),
            awaited_key: None,
            latest: Queue::Others,
            has_retried: false,
            timeout,
        }
    }

    pub(super) fn push(&mut self, request: Request) {
        let job = Job::new(request, Instant::now());
        let queue = if job.operation.action == Action::Renew { &mut self.renewals } else { &mut self.others };
        queue.push_back(job);
    }

    /// Returns when the next batch can be sent, or `None` if there is no job.
    pub(super) fn ready_at(&self, now: Instant) -> Option<Instant> {
        if self.renewals.is_empty() && self.others.is_empty() {
            self.has_blocked().then_some(self.retry_at)
        } else {
            Some(now)
        }
    }

    /// Returns how many operations are waiting, if none of them is a renewal.
    pub(super) fn len_without_renewals(&self) -> Option<usize> {
        self.renewals.is_empty().then_some(self.others.len())
    }

    pub(super) fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Returns whether the latest batch consists of blocked operations.
    pub(super) fn is_retrying(&self) -> bool {
        self.latest == Queue::Blocked
    }

    pub(super) fn awaited_key(&self) -> Option<KeyId> {
        self.awaited_key
    }

    /// Takes the next batch, which can be empty.
    pub(super) fn next_batch(&mut self, now: Instant) -> Vec<Job> {
        self.latest = self.next_queue(now);
        self.awaited_key = None;
        let timeout = self.timeout;
        fail_overdue(&mut self.renewals, now, timeout, errors::overloaded);
        fail_overdue(&mut self.others, now, timeout, errors::overloaded);
        fail_overdue(&mut self.blocked, now, timeout, errors::blocked);
        if self.latest != Queue::Renewals {
            self.has_retried = self.latest == Queue::Blocked;
        }
        if self.latest == Queue::Blocked {
            return self.take_retry(now);
        }
        let queue = if self.latest == Queue::Renewals { &mut self.renewals } else { &mut self.others };
        let mut batch = take_batch(queue);
        if self.has_blocked() {
            let is_behind =
                |job: &mut Job| self.blocked.iter().any(|first| job.operation.follows(&first.operation));
            let behind: Vec<_> = batch.extract_if(.., is_behind).collect();
            self.blocked.extend(behind);
        }
        batch
    }

    fn take_retry(&mut self, now: Instant) -> Vec<Job> {
        let retry = self.turns.next_retry(&self.blocked, now);
        let (mut chosen, rest): (VecDeque<_>, _) =
            self.blocked.drain(..).partition(|job| retry.keys.contains(&job.operation.key_id));
        let batch = take_batch(&mut chosen);
        chosen.extend(rest);
        self.blocked = chosen;
        self.awaited_key =
            retry.awaited_key.filter(|&key| batch.iter().any(|job| job.operation.key_id == Some(key)));
        batch
    }

    /// The queues take turns, so that none starves. But while the renewals fill whole batches, the held leases are
    /// in danger, and everything else waits.
    fn next_queue(&self, now: Instant) -> Queue {
        let is_blocked_due = self.has_blocked() && now >= self.retry_at;
        let is_other_ready = is_blocked_due || !self.others.is_empty();
        let must_yield =
            self.latest == Queue::Renewals && is_other_ready && self.renewals.len() < MAX_BATCH_LEN;
        if !self.renewals.is_empty() && !must_yield {
            Queue::Renewals
        } else if is_blocked_due && (!self.has_retried || self.others.is_empty()) {
            Queue::Blocked
        } else {
            Queue::Others
        }
    }

    /// Records that the server has run an operation of the latest batch.
    pub(super) fn on_success(&mut self, operation: &Operation, now: Instant) {
        // A read takes no slot, so it also succeeds for a stuck key.
        if self.is_retrying() && operation.owner.is_some() {
            self.turns.on_success(operation.key_id, now);
            // A busy key must not inherit the long delays of a stuck one.
            self.blocked_backoff = BLOCKED_BACKOFF;
        }
    }

    /// Takes back the jobs of the latest batch that the server has not run: those that are `blocked`, and those that
    /// were `postponed` to keep the batch short.
    pub(super) fn put_back(&mut self, blocked: Vec<Job>, postponed: Vec<Job>, now: Instant) {
        if let Some(key) = self.awaited_key {
            let first = blocked.iter().find(|job| job.operation.key_id == Some(key));
            self.turns.on_wait(key, first.is_some_and(|job| !job.has_locked_rows), now);
        }
        let queue = match self.latest {
            Queue::Renewals => &mut self.renewals,
            Queue::Others => &mut self.others,
            Queue::Blocked => &mut self.blocked,
        };
        postponed.into_iter().rev().for_each(|job| queue.push_front(job));
        if self.latest == Queue::Blocked || !self.has_blocked() {
            if blocked.is_empty() {
                self.blocked_backoff = BLOCKED_BACKOFF;
            }
            self.retry_at = now + self.blocked_backoff.next_delay();
        }
        if self.latest != Queue::Blocked {
            return self.blocked.extend(blocked);
        }
        // The keys that are still blocked go to the back, so that they cannot hide a key that is free again.
        let is_behind = |job: &Job| blocked.iter().any(|first| job.operation.follows(&first.operation));
        let (behind, rest): (VecDeque<_>, _) = self.blocked.drain(..).partition(is_behind);
        self.blocked = rest;
        self.blocked.extend(blocked.into_iter().chain(behind));
    }

    /// Starts the timeouts again, because the time for connecting has a separate limit.
    pub(super) fn restart_timeouts(&mut self, now: Instant) {
        self.renewals.iter_mut().chain(&mut self.others).for_each(|job| job.since = now);
    }

    pub(super) fn fail_all(&mut self, error: &StoreError) {
        fail(self.renewals.drain(..).chain(self.others.drain(..)).chain(self.blocked.drain(..)), error);
    }
}

/// Takes a batch from the front of a queue, and drops the withdrawn acquires that it passes.
fn take_batch(queue: &mut VecDeque<Job>) -> Vec<Job> {
    let (mut batch, mut bytes) = (Vec::with_capacity(queue.len().min(MAX_BATCH_LEN)), 0);
    while batch.len() < MAX_BATCH_LEN
        && let Some(job) = queue.pop_front()
    {
        let fits = bytes + job.operation.bytes() <= MAX_BATCH_BYTES && !job.operation.runs_alone();
        if !fits && !batch.is_empty() {
            queue.push_front(job);
            break;
        }
        if job.operation.claim() {
            bytes += job.operation.bytes();
            batch.push(job);
            if !fits {
                break;
            }
        }
    }
    batch
}

fn fail_overdue(
    queue: &mut VecDeque<Job>,
    now: Instant,
    timeout: Duration,
    error: fn(Duration) -> StoreError,
) {
    let overdue = queue.iter().take_while(|job| now - job.since > timeout).count();
    if overdue > 0 {
        fail(queue.drain(..overdue), &error(timeout));
    }
}

pub(super) fn fail(jobs: impl IntoIterator<Item = Job>, error: &StoreError) {
    for job in jobs {
        job.finish(Err(error.clone()));
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::{
        store::postgres::reply::Reply,
        types::{key::Key, token::OwnerToken},
    };

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn push(
        backlog: &mut Backlog,
        action: Action,
        name: &str,
    ) -> oneshot::Receiver<Result<Reply, StoreError>> {
        let (reply, response) = oneshot::channel();
        let operation = Operation::release(&Key::stored("", name), &OwnerToken::random());
        backlog.push((Operation { action, ..operation }, reply));
        response
    }

    #[test]
    fn steady_renewals_and_a_blocked_key_leave_turns_for_the_other_operations() {
        let (mut backlog, mut now) = (Backlog::new(TIMEOUT), Instant::now());
        push(&mut backlog, Action::Release, "blocked");
        let mut turns = Vec::new();
        for _ in 0..8 {
            let batch = backlog.next_batch(now);
            turns.extend(batch.first().map(|job| job.operation.action));
            let blocked = batch.into_iter().filter(|job| job.operation.action == Action::Release).collect();
            backlog.put_back(blocked, Vec::new(), now);
            // Each batch takes longer than the blocked key's backoff.
            now += Duration::from_millis(100);
            push(&mut backlog, Action::Renew, "held");
            push(&mut backlog, Action::Acquire, "free");
        }
        assert!(turns[4..].contains(&Action::Acquire) && turns[4..].contains(&Action::Release));
    }

    #[test]
    fn an_operation_behind_a_backlog_of_renewals_times_out() {
        let mut backlog = Backlog::new(TIMEOUT);
        let mut acquire = push(&mut backlog, Action::Acquire, "free");
        for _ in 0..MAX_BATCH_LEN {
            push(&mut backlog, Action::Renew, "held");
        }
        backlog.next_batch(Instant::now() + 2 * TIMEOUT);
        assert!(matches!(acquire.try_recv(), Ok(Err(_))));
    }
}
