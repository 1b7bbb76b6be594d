//! The operations that wait to be sent, and the choice of the next batch.
//!
//! There are three queues, and a batch comes from one of them:
//!
//! - Renewals go first, so a renewal waits for at most one other batch, and an error in another operation cannot fail
//!   it.
//! - All other operations keep their order, except for the acquires that are [`Deferred`] after a caller has left.
//! - An operation that the server could not run, because another transaction has locked its key, steps aside. The later
//!   operations for that key line up behind it, and all other keys carry on. [`Turns`] chooses the keys of each retry.

use std::{collections::VecDeque, iter, mem, time::Duration};

use tokio::time::Instant;

use super::{
    deferred::Deferred,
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
    /// These take their turns with `others`.
    deferred: Deferred,
    /// How many callers have left, and how many jobs have timed out, since the latest batch from `others`.
    departed_callers: usize,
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
            deferred: Deferred::default(),
            departed_callers: 0,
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

    pub(super) fn on_callers_departed(&mut self, number: usize) {
        self.departed_callers += number;
    }

    /// Returns when the next batch can be sent, or `None` if there is no job.
    pub(super) fn ready_at(&self, now: Instant) -> Option<Instant> {
        if self.renewals.is_empty() && self.others_len() == 0 {
            self.has_blocked().then_some(self.retry_at)
        } else {
            Some(now)
        }
    }

    /// Returns how many operations are waiting, if none of them is a renewal.
    pub(super) fn len_without_renewals(&self) -> Option<usize> {
        self.renewals.is_empty().then_some(self.others_len())
    }

    fn others_len(&self) -> usize {
        self.others.len() + self.deferred.len()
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
        fail_overdue(&mut self.renewals, now, self.timeout);
        self.fail_overdue_others(now);
        self.fail_overdue_blocked(now);
        if self.latest != Queue::Renewals {
            self.has_retried = self.latest == Queue::Blocked;
        }
        if self.latest == Queue::Blocked {
            return self.take_retry(now);
        }
        if self.latest == Queue::Others && (self.departed_callers > 0 || self.deferred.len() > 0) {
            self.deferred.choose_batch(&mut self.others, mem::take(&mut self.departed_callers));
        }
        let queue = if self.latest == Queue::Renewals { &mut self.renewals } else { &mut self.others };
        let mut batch = take_batch(queue);
        if self.has_blocked() {
            let is_behind =
                |job: &mut Job| self.blocked.iter().any(|first| job.operation.follows(&first.operation));
            let behind: Vec<_> = batch.extract_if(.., is_behind).collect();
            self.blocked.extend(behind);
        }
        batch.retain(|job| job.operation.claim());
        batch
    }

    /// Each of these jobs counts as a caller that has left, unless its withdrawal has counted already.
    ///
    /// Callers whose own timeout is longer than ours withdraw nothing. They leave later, while their release waits.
    fn fail_overdue_others(&mut self, now: Instant) {
        let timeout = self.timeout;
        let is_overdue = |job: &Job| now - job.since > timeout;
        let queued = self.others.iter().take_while(|job| is_overdue(job)).count();
        for job in
            self.others.drain(..queued).chain(iter::from_fn(|| self.deferred.pop_oldest_if(is_overdue)))
        {
            self.departed_callers += usize::from(!job.operation.is_withdrawn());
            job.finish(Err(errors::overloaded(timeout)));
        }
    }

    /// Jobs are not blocked in the order of their age, so this has to look at all of them.
    fn fail_overdue_blocked(&mut self, now: Instant) {
        let is_overdue = |job: &Job| now - job.since > self.timeout;
        if self.blocked.iter().any(is_overdue) {
            let (overdue, rest): (VecDeque<_>, _) = self.blocked.drain(..).partition(is_overdue);
            fail(overdue, &errors::blocked(self.timeout));
            self.blocked = rest;
        }
    }

    fn take_retry(&mut self, now: Instant) -> Vec<Job> {
        let retry = self.turns.next_retry(&self.blocked, now);
        let (mut chosen, rest): (VecDeque<_>, _) =
            self.blocked.drain(..).partition(|job| retry.keys.contains(&job.operation.key_id));
        let mut batch = take_batch(&mut chosen);
        batch.retain(|job| job.operation.claim());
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
        let is_other_ready = is_blocked_due || self.others_len() > 0;
        let must_yield =
            self.latest == Queue::Renewals && is_other_ready && self.renewals.len() < MAX_BATCH_LEN;
        if !self.renewals.is_empty() && !must_yield {
            Queue::Renewals
        } else if is_blocked_due && (!self.has_retried || self.others_len() == 0) {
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
        self.deferred.restore(&mut self.others);
        self.renewals.iter_mut().chain(&mut self.others).for_each(|job| job.since = now);
    }

    pub(super) fn fail_all(&mut self, error: &StoreError) {
        self.deferred.restore(&mut self.others);
        fail(self.renewals.drain(..).chain(self.others.drain(..)).chain(self.blocked.drain(..)), error);
    }
}

fn take_batch(queue: &mut VecDeque<Job>) -> Vec<Job> {
    let mut bytes = 0;
    let fits = |job: &&Job| {
        bytes += job.operation.bytes();
        bytes <= MAX_BATCH_BYTES && !job.operation.runs_alone()
    };
    let len = queue.iter().take(MAX_BATCH_LEN).take_while(fits).count();
    queue.drain(..len.max(1).min(queue.len())).collect()
}

/// Fails the jobs that have waited too long, in a queue that is ordered by age.
fn fail_overdue(queue: &mut VecDeque<Job>, now: Instant, timeout: Duration) {
    let overdue = queue.iter().take_while(|job| now - job.since > timeout).count();
    if overdue > 0 {
        fail(queue.drain(..overdue), &errors::overloaded(timeout));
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
        store::postgres::{reply::Reply, unsent::Unsent},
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
    fn a_busy_key_does_not_wait_for_the_budget_of_a_stuck_key() {
        let (mut backlog, mut now) = (Backlog::new(100 * TIMEOUT), Instant::now());
        push(&mut backlog, Action::Release, "stuck");
        push(&mut backlog, Action::Release, "busy");
        let (busy, mut waits) = (backlog.others[1].operation.key_id, 0);
        for _ in 0..100 {
            let mut batch = backlog.next_batch(now);
            waits += usize::from(backlog.awaited_key() == busy);
            // The busy key gets its slot at every third wait, and its next operation follows at once.
            if backlog.awaited_key() == busy && waits % 3 == 0 {
                for job in batch.extract_if(.., |job| job.operation.key_id == busy) {
                    backlog.on_success(&job.operation, now);
                    push(&mut backlog, Action::Release, "busy");
                }
            }
            backlog.put_back(batch, Vec::new(), now);
            now += Duration::from_millis(100);
        }
        assert!(waits >= 40, "{waits}");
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

    /// A backlog whose jobs are numbered in the order of their arrival.
    struct Numbered {
        backlog: Backlog,
        unsent: Unsent,
        jobs: Vec<(OwnerToken, oneshot::Receiver<Result<Reply, StoreError>>)>,
    }

    impl Numbered {
        fn new() -> Self {
            Self { backlog: Backlog::new(TIMEOUT), unsent: Unsent::default(), jobs: Vec::new() }
        }

        fn push(&mut self, action: Action, key: usize, is_queued: bool) -> usize {
            let (owner, (reply, response)) = (OwnerToken::random(), oneshot::channel());
            let operation = Operation {
                action,
                is_queued,
                fate: action.is_acquire().then(|| self.unsent.add(owner)),
                payload: Some(self.jobs.len().to_string()),
                ..Operation::release(&Key::stored("", &key.to_string()), &owner)
            };
            self.backlog.push((operation, reply));
            self.jobs.push((owner, response));
            self.jobs.len() - 1
        }

        /// Adds acquires for separate keys.
        fn push_acquires(&mut self, count: usize) {
            for _ in 0..count {
                self.push(Action::Acquire, self.jobs.len(), false);
            }
        }

        fn leave(&mut self, job: usize) -> bool {
            let is_withdrawn = self.unsent.withdraw(&self.jobs[job].0);
            if is_withdrawn {
                self.backlog.on_callers_departed(1);
            }
            is_withdrawn
        }

        fn next_batch(&mut self) -> Vec<usize> {
            self.backlog.next_batch(Instant::now()).iter().map(number).collect()
        }
    }

    fn number(job: &Job) -> usize {
        job.operation.payload.as_ref().unwrap().parse().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_newest_acquires_only_go_first_while_callers_are_leaving() {
        let mut jobs = Numbered::new();
        jobs.push_acquires(400);
        assert_eq!(jobs.next_batch(), (0..64).collect::<Vec<_>>());
        assert!(jobs.leave(64) && jobs.leave(399));
        let mut newest = jobs.next_batch();
        newest.sort_unstable();
        assert_eq!(newest, (335..399).collect::<Vec<_>>());
        jobs.push_acquires(100);
        assert_eq!(jobs.next_batch(), (65..129).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn releases_and_the_requests_of_queued_waiters_are_not_deferred() {
        let mut jobs = Numbered::new();
        jobs.push_acquires(100);
        let (waiter, release) =
            (jobs.push(Action::Acquire, 1000, true), jobs.push(Action::Release, 1001, false));
        jobs.push_acquires(100);
        assert!(jobs.leave(0));
        let batch = jobs.next_batch();
        assert!(batch.contains(&waiter) && batch.contains(&release) && !batch.contains(&1), "{batch:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_deferred_acquire_times_out_behind_steady_newer_ones() {
        let mut jobs = Numbered::new();
        jobs.push_acquires(1);
        for _ in 0..=10 {
            jobs.push_acquires(2 * MAX_BATCH_LEN);
            assert!(jobs.leave(jobs.jobs.len() - 1) && !jobs.next_batch().contains(&0));
            assert!(matches!(jobs.jobs[0].1.try_recv(), Err(oneshot::error::TryRecvError::Empty)));
            tokio::time::advance(TIMEOUT / 10).await;
        }
        jobs.next_batch();
        assert!(matches!(jobs.jobs[0].1.try_recv(), Ok(Err(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_job_has_timed_out_the_newest_acquires_go_first() {
        let mut jobs = Numbered::new();
        jobs.push_acquires(1);
        tokio::time::advance(TIMEOUT / 2).await;
        jobs.push_acquires(200);
        tokio::time::advance(TIMEOUT * 3 / 4).await;
        let batch = jobs.next_batch();
        assert!(batch.contains(&200) && !batch.contains(&1), "{batch:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn releases_go_first_for_one_batch_after_every_four_callers_that_leave() {
        for (leaving, batches_out_of_order) in [(1, 1), (4, 1), (5, 2), (12, 3)] {
            let mut jobs = Numbered::new();
            jobs.push_acquires(1000);
            assert!((0..leaving).all(|job| jobs.leave(job)));
            let is_overtaken = |_: &usize| {
                let release = jobs.push(Action::Release, jobs.jobs.len(), false);
                jobs.next_batch().contains(&release)
            };
            assert_eq!((0..10).filter(is_overtaken).count(), batches_out_of_order, "{leaving} callers");
        }
    }

    /// Adds a burst of acquires, one of whose callers leaves, behind the jobs that are already there.
    async fn push_burst(jobs: &mut Numbered) {
        tokio::time::advance(Duration::from_millis(1)).await;
        jobs.push_acquires(2000);
        assert!(jobs.leave(1000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_that_did_not_fit_into_a_batch_does_not_wait_for_a_later_burst() {
        let mut jobs = Numbered::new();
        for key in 0..12 {
            jobs.push(Action::Release, key, false);
            // Four of these fill a batch. The zeros do not change the job's number.
            let job = jobs.backlog.others.back_mut().unwrap();
            job.operation.payload.as_mut().unwrap().insert_str(0, &"0".repeat(60_000));
        }
        push_burst(&mut jobs).await;
        assert_eq!((1..=100).find(|_| jobs.next_batch().contains(&11)), Some(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_that_the_server_has_postponed_does_not_wait_for_a_later_burst() {
        let mut jobs = Numbered::new();
        let release = jobs.push(Action::Release, 0, false);
        push_burst(&mut jobs).await;
        let batch = jobs.backlog.next_batch(Instant::now());
        jobs.backlog.put_back(Vec::new(), batch, Instant::now());
        assert_eq!((2..=100).find(|_| jobs.next_batch().contains(&release)), Some(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_hot_key_does_not_starve_a_deferred_acquire() {
        let mut jobs = Numbered::new();
        jobs.push_acquires(2);
        assert!(jobs.leave(1));
        for _ in 0..2 * MAX_BATCH_LEN {
            jobs.push(Action::Acquire, 1000, false);
        }
        assert!(jobs.next_batch().contains(&0));
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_job_times_out_behind_a_newer_one_that_was_blocked_first() {
        let mut jobs = Numbered::new();
        jobs.push_acquires(1);
        tokio::time::advance(TIMEOUT).await;
        jobs.push_acquires(MAX_BATCH_LEN + 1);
        assert!(jobs.leave(1));
        for _ in 0..2 {
            let batch = jobs.backlog.next_batch(Instant::now());
            jobs.backlog.put_back(batch, Vec::new(), Instant::now());
        }
        tokio::time::advance(TIMEOUT / 10).await;
        jobs.next_batch();
        assert!(matches!(jobs.jobs[0].1.try_recv(), Ok(Err(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn an_acquire_behind_a_blocked_key_can_be_withdrawn() {
        let mut jobs = Numbered::new();
        jobs.push(Action::Release, 0, false);
        let batch = jobs.backlog.next_batch(Instant::now());
        jobs.backlog.put_back(batch, Vec::new(), Instant::now());
        let acquire = jobs.push(Action::Acquire, 0, false);
        assert!(jobs.next_batch().is_empty() && jobs.leave(acquire));
        tokio::time::advance(TIMEOUT / 10).await;
        assert_eq!(jobs.next_batch(), [0]);
    }

    #[tokio::test(start_paused = true)]
    async fn deferred_acquires_fail_with_the_connection() {
        let mut jobs = Numbered::new();
        jobs.push_acquires(200);
        assert!(jobs.leave(199) && !jobs.next_batch().contains(&0));
        jobs.backlog.fail_all(&StoreError::timed_out());
        assert!(matches!(jobs.jobs[0].1.try_recv(), Ok(Err(_))));
    }

    /// Callers leave at random, the server postpones jobs and finds keys blocked, and the worker reconnects.
    #[tokio::test(start_paused = true)]
    async fn each_key_keeps_its_order_and_each_job_runs_unless_it_is_withdrawn() {
        for seed in 0..40 {
            let (mut random, mut jobs) = (fastrand::Rng::with_seed(seed), Numbered::new());
            let (keys, mut withdrawn, mut has_run) =
                ([30, 300, 3000][random.usize(..3)], Vec::new(), Vec::new());
            let mut latest_of_key = std::collections::HashMap::new();
            for round in 0.. {
                if round < 20 {
                    for _ in 0..random.usize(1..200) {
                        let action = if random.u8(..4) == 0 { Action::Release } else { Action::Acquire };
                        jobs.push(action, random.usize(..keys), random.u8(..10) == 0);
                    }
                    let leaving: Vec<_> =
                        (0..random.usize(..8)).map(|_| random.usize(..jobs.jobs.len())).collect();
                    withdrawn.extend(leaving.into_iter().filter(|job| jobs.leave(*job)));
                }
                tokio::time::advance(Duration::from_millis(random.u64(..5))).await;
                let now = Instant::now();
                if jobs.backlog.ready_at(now).is_none() && round >= 20 {
                    break;
                }
                if random.u8(..20) == 0 {
                    jobs.backlog.restart_timeouts(now);
                }
                let mut batch = jobs.backlog.next_batch(now);
                let postponed = batch.split_off(batch.len().min(random.usize(1..200)));
                let blocked_key =
                    batch.first().filter(|_| random.u8(..8) == 0).map(|job| job.operation.key_id);
                let is_blocked = |job: &Job| Some(job.operation.key_id) == blocked_key;
                let (mut blocked, batch): (Vec<_>, Vec<_>) = batch.into_iter().partition(is_blocked);
                let (also_blocked, postponed): (Vec<_>, _) = postponed.into_iter().partition(is_blocked);
                blocked.extend(also_blocked);
                for job in &batch {
                    let earlier = latest_of_key.insert(job.operation.key_id, number(job));
                    assert!(
                        earlier < Some(number(job)),
                        "seed {seed}: {} ran after {earlier:?}",
                        number(job)
                    );
                    has_run.push(number(job));
                }
                jobs.backlog.put_back(blocked, postponed, now);
            }
            has_run.extend(withdrawn);
            has_run.sort_unstable();
            assert!(has_run.into_iter().eq(0..jobs.jobs.len()), "seed {seed}");
        }
    }
}
