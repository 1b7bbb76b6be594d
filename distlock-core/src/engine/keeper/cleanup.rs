//! The cleanup task, which releases owners that no caller is waiting for.
//!
//! [`OwnerState`](crate::engine::lease::OwnerState) decides when to send a release. This module sends the commands.

use std::{
    collections::VecDeque,
    future::{pending, poll_fn},
    panic::AssertUnwindSafe,
    sync::{Arc, atomic::Ordering::Acquire},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until, timeout};

use super::{KeeperState, wait_for_wake};
use crate::{
    engine::{
        lease::{Action, Cleanup, Event, Sent},
        state::Phase,
    },
    store::{
        Acquired,
        retry::{poll_once, send_with_retries},
    },
    telemetry::{self, events},
    types::{
        error::{LostReason, StoreError},
        options::Release,
    },
    util::sync::Count,
};

/// How long the task may delay checking the reply to an already sent release, if no local task waits for the
/// key. Batching these checks saves a loop of background releases from waking another thread on every
/// iteration.
const BATCH_DELAY: Duration = Duration::from_millis(1);

/// The initial limit on cleanups whose first release is awaiting a reply. Nobody waits for these releases,
/// and they share the connection with the runtime's other commands.
const MAX_RELEASES_IN_FLIGHT: usize = 128;

/// If no cleanup finishes for this long, the limit on in-flight releases doubles. One hung server must not
/// block the releases for the others.
const REPLY_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a shutdown keeps retrying a release that fails with non-transient errors.
const SHUTDOWN_RETRY_WINDOW: Duration = Duration::from_secs(5);

/// The cleanups that the task has not started yet.
#[derive(Default)]
pub(super) struct CleanupQueue {
    pending: VecDeque<Cleanup>,
    /// When the task next checks the already sent releases, or `None` if no check is scheduled.
    check_at: Option<Instant>,
    /// How many times the task has checked the queue.
    #[cfg(test)]
    pub(super) rounds: usize,
}

impl KeeperState {
    /// Queues a cleanup. Returns the cleanup to the caller if the task has stopped.
    pub(super) fn accept(&self, cleanup: Cleanup) -> Option<Cleanup> {
        // A few releases need a second command, which is only sent once the task polls the first reply. So do
        // not delay that poll if a local task is waiting for the key.
        let is_sent = matches!(cleanup.sent, Some(Sent::Release(_)));
        let can_wait = is_sent && self.wait_queues.find(&cleanup.key).is_none();
        let mut cleanups = self.cleanups.lock();
        if self.is_stopped() {
            return Some(cleanup);
        }
        self.unreleased.begin();
        cleanups.pending.push_back(cleanup);
        if can_wait {
            if cleanups.check_at.is_some() {
                return None;
            }
            cleanups.check_at = Some(Instant::now() + BATCH_DELAY);
        }
        drop(cleanups);
        self.wake_releaser.notify_one();
        None
    }

    /// Like [`accept`](Self::accept), for a cleanup from another runtime's keeper.
    ///
    /// The other keeper stops watching for overdue releases when its runtime ends, and this runtime may be
    /// idle, so this keeper watches the release too.
    pub(super) fn adopt(&self, cleanup: Cleanup) -> Option<Cleanup> {
        if let Some(lease) = &cleanup.lease {
            self.watch_release(lease);
        }
        if let Some(owner) = &cleanup.abandoned {
            self.watch_abandoned(owner);
        }
        self.accept(cleanup)
    }

    /// The cleanup task, which runs on the callers' runtime. `_closing` is dropped with the task.
    pub(super) async fn release_all(self: Arc<Self>, _closing: impl Sized) {
        // Counts the cleanups whose first release is awaiting a reply. A failed release may be retried for a
        // long time, so it stops counting and does not block others.
        let awaiting_reply = Count::default();
        let mut in_flight = FuturesUnordered::new();
        // Owners that were released, but whose acquire may still reach the store. Shutdown does not wait for
        // them.
        let mut quarantined = FuturesUnordered::new();
        let (mut limit, mut raise_limit_at) = (MAX_RELEASES_IN_FLIGHT, None);
        loop {
            let now = Instant::now();
            // Clear this before reading the queue, so that a cleanup that is added later sets it again.
            self.cleanups.lock().check_at.take_if(|at| *at <= now);
            if raise_limit_at.take_if(|at| *at <= now).is_some() {
                limit *= 2;
            }
            while awaiting_reply.number() < limit
                && let Some(unfinished) = self.next_unfinished()
            {
                in_flight.push(unfinished.finish(awaiting_reply.enter()));
            }
            let wakes_at = {
                #[cfg(test)]
                {
                    self.cleanups.lock().rounds += 1;
                }
                let cleanups = self.cleanups.lock();
                if cleanups.pending.is_empty() {
                    (limit, raise_limit_at) = (MAX_RELEASES_IN_FLIGHT, None);
                } else {
                    raise_limit_at.get_or_insert(now + REPLY_TIMEOUT);
                }
                cleanups.check_at.into_iter().chain(raise_limit_at).min()
            };
            if self.should_exit()
                && self.unreleased.number() == 0
                && (quarantined.is_empty() || self.is_shutting_down())
            {
                return;
            }
            tokio::select! {
                // A fixed polling order keeps simulations reproducible.
                biased;
                Some(to_quarantine) = in_flight.next() => {
                    raise_limit_at = None;
                    let repeat_release = async |mut cleanup| self.release(&mut cleanup, ()).await;
                    quarantined.extend(to_quarantine.map(repeat_release));
                }
                Some(_) = quarantined.next() => {}
                () = wait_for_wake(&self.wake_releaser, wakes_at) => {}
            }
        }
    }

    /// Pops cleanups until it finds one with work left. Most already sent releases have their reply by now,
    /// and need nothing more.
    pub(super) fn next_unfinished(&self) -> Option<Unfinished<'_>> {
        loop {
            let mut cleanup = self.cleanups.lock().pending.pop_front()?;
            // If the background thread or a later call has released the lease, release it again only when a
            // local waiter depends on that release.
            let is_released =
                cleanup.lease.as_ref().is_some_and(|lease| lease.is_release_confirmed.load(Acquire))
                    && self.wait_queues.find(&cleanup.key).is_none();
            if cleanup.owner_state.in_doubt
                || (!is_released && poll_once(|cx| self.poll_sent_release(&mut cleanup, cx)) != Some(true))
            {
                return Some(Unfinished { keeper: self, cleanup: Some(cleanup) });
            }
            self.unreleased.end();
        }
    }

    /// Releases an owner, retrying until it is done or quarantined. Returns true if the owner has just been
    /// quarantined. The caller must then call this again to repeat the release during the quarantine.
    ///
    /// `awaiting_reply` is dropped at the first failure, or on return. A panic in the store counts as a
    /// failed release.
    async fn release(&self, cleanup: &mut Cleanup, awaiting_reply: impl Sized) -> bool {
        let is_quarantined =
            AssertUnwindSafe(self.send_releases(cleanup, Some(awaiting_reply))).catch_unwind().await;
        is_quarantined.unwrap_or_else(|_panic| {
            self.manager.count_failed_release(&cleanup.key, &"the store panicked");
            false
        })
    }

    async fn send_releases(&self, cleanup: &mut Cleanup, mut awaiting_reply: Option<impl Sized>) -> bool {
        let Self { manager, wait_queues: queues, retries, .. } = self;
        let (was_quarantined, began) = (cleanup.owner_state.is_quarantined(), Instant::now());
        let mut action = self.finish_sent_command(cleanup).await;
        if action == Action::Done {
            cleanup.on_cleared();
        }
        // Held for retries, so that a failing store gets only a few at a time, however many cleanups are
        // pending.
        let mut permit = None;
        // The start of the current streak of non-transient errors.
        let mut rejected_since = None;
        // The error of the latest attempt, unless that has succeeded.
        let mut failure = None;
        loop {
            let Action::ReleaseAt(at) = action else { return false };
            if cleanup.owner_state.is_quarantined() {
                if !was_quarantined {
                    return true;
                }
                if self.is_shutting_down() {
                    return false;
                }
            }
            if at > Instant::now() {
                // Do not hold the permit while sleeping, or a release that keeps failing would block the
                // others.
                drop(permit.take());
                let has_key = cleanup.owner_state.has_key();
                let turn = sleep_until(at).then(|()| retries.permit(has_key));
                tokio::select! {
                    biased;
                    () = self.wait_until_delaying_exit(began, cleanup.ttl), if failure.is_some() => {
                        if let Some(error) = &failure {
                            self.give_up(cleanup, error);
                        }
                        return false;
                    }
                    turn = turn => permit = turn,
                }
            }
            if cleanup.is_redundant() {
                return false;
            }
            let Cleanup { key, owner, ttl, owner_state, keep_until, .. } = &mut *cleanup;
            // Only a holder's release may hand the key to the local contender. Other releases may just remove
            // a queue entry while a local task holds the key, and that task's release must do the hand-over.
            // During shutdown, no waiter takes the key.
            let queue =
                || if owner_state.has_key() && !self.is_shutting_down() { queues.find(key) } else { None };
            let sent = send_with_retries(|| {
                manager.send_release(key, owner, *keep_until, queue().as_deref(), Release::Confirmed)
            });
            let sent_at = Instant::now();
            let reply = timeout(*ttl, sent).await.unwrap_or_else(|_| Err(StoreError::timed_out()));
            let now = Instant::now();
            if self.is_shutting_down() {
                retries.record_in_shutdown(reply.is_err(), sent_at, now);
            }
            failure = reply.err();
            let Some(error) = &failure else {
                queues.notify_released(key);
                action = owner_state.step(Event::Released, now);
                cleanup.on_cleared();
                continue;
            };
            if awaiting_reply.take().is_some() {
                self.wake_releaser.notify_one();
            }
            telemetry::store_failed(key, error);
            action = owner_state.step(Event::ReleaseFailed, now);
            rejected_since = (!error.is_transient()).then(|| rejected_since.unwrap_or(now));
            // Even a non-transient error is retried: it may be specific to one connection, or the ACL may be
            // fixed.
            let is_rejected = rejected_since.is_some_and(|since| now - since >= SHUTDOWN_RETRY_WINDOW);
            if action == Action::GiveUp || (is_rejected && self.is_shutting_down()) {
                self.give_up(cleanup, error);
                return false;
            }
        }
    }

    /// Completes when a cleanup that has started at `began` only delays the process's exit: releases fail during the
    /// shutdown, and any lease that the owner had by then has expired.
    ///
    /// Age alone is no reason to give up. A store that resumes after a stall runs the acquires that were waiting, and
    /// those leases have their full TTL.
    async fn wait_until_delaying_exit(&self, began: Instant, ttl: Duration) {
        self.retries.wait_until_failing_in_shutdown().await;
        let since = self.manager.shut_down_at().map_or(began, |shut_down_at| shut_down_at.min(began));
        // A timer would take until its next tick, and lose the race against a free permit.
        if Instant::now() < since + ttl {
            sleep_until(since + ttl).await;
            self.retries.wait_until_failing_in_shutdown().await;
        }
    }

    /// Awaits the reply to the command that was in flight when the caller left, and returns the next action.
    async fn finish_sent_command(&self, cleanup: &mut Cleanup) -> Action {
        let is_released = poll_fn(|cx| self.poll_sent_release(cleanup, cx)).await;
        let Cleanup { key, owner, ttl, owner_state, sent, .. } = cleanup;
        if let Some(Sent::Acquire(acquire)) = sent {
            // After a panic in the store the outcome is unknown, so the owner may be in the wait queue.
            let reply = AssertUnwindSafe(acquire).catch_unwind().await;
            let event = match reply.unwrap_or_else(|_| Err(StoreError::panicked())) {
                Ok(Acquired::Granted { permit, .. }) => {
                    *key = key.at_permit(permit);
                    Event::Granted
                }
                Err(error) if error.outcome_unknown() => Event::NoReply,
                Ok(Acquired::Busy { .. } | Acquired::NotTried(_)) => {
                    Event::Busy { is_queued: self.manager.store.is_queued(owner) }
                }
                Err(_) => Event::Failed { is_queued: self.manager.store.is_queued(owner) },
            };
            owner_state.step(event, Instant::now());
        }
        *sent = None;
        let now = Instant::now();
        let action = owner_state.step(Event::CallerGone { ttl: *ttl }, now);
        if is_released { owner_state.step(Event::Released, now) } else { action }
    }

    /// Polls the release that the caller sent, if any. Returns true if the store confirmed it.
    fn poll_sent_release(&self, cleanup: &mut Cleanup, cx: &mut Context<'_>) -> Poll<bool> {
        let Cleanup { key, owner, sent, keep_until, lease, deferred, .. } = cleanup;
        let command = match sent {
            Some(Sent::Release(command)) if !command.is_poisoned() => command,
            _ => return Poll::Ready(false),
        };
        let reply = ready!(command.poll(cx, || {
            // Do not resend while the runtime is shutting down.
            if self.is_stopped() {
                return Box::pin(pending());
            }
            self.manager.send_release(
                key,
                owner,
                *keep_until,
                self.wait_queues.find(key).as_deref(),
                Release::Confirmed,
            )
        }));
        if let Ok(was_owner) = reply
            && let Some(lease) = lease.take()
        {
            *deferred = None;
            self.wait_queues.notify_released(key);
            if !was_owner && !command.was_resent() && !lease.is_released() {
                events::lost(key, &lease.span, LostReason::NotOwner, None);
            }
        }
        *sent = None;
        Poll::Ready(reply.is_ok())
    }

    fn is_shutting_down(&self) -> bool {
        self.manager.has_reached(Phase::ShutDown)
    }

    /// Moves a cleanup to another runtime's keeper, because this runtime has ended.
    ///
    /// If there is no other runtime, the process is probably exiting, so the failure is reported now. The
    /// background thread still releases the owner if it gets the time.
    pub(super) fn move_to_other_runtime(&self, mut cleanup: Cleanup) {
        // The reply to the in-flight command will never arrive.
        cleanup.owner_state.in_doubt |= matches!(cleanup.sent.take(), Some(Sent::Acquire(_)));
        let others = self.keepers.upgrade().unwrap_or_default().all();
        for keeper in &others {
            let Some(rejected) = keeper.adopt(cleanup) else { return };
            cleanup = rejected;
        }
        self.give_up(&cleanup, &"the runtime was shut down");
        self.release_on_background_thread(cleanup.to_abandoned(), cleanup.deferred.take());
    }

    /// Reports that the owner was not released, so its state stays in the store until the TTL expires.
    fn give_up(&self, Cleanup { key, owner_state, .. }: &Cleanup, cause: &dyn std::fmt::Display) {
        if owner_state.has_key() {
            self.manager.count_failed_release(key, cause);
        } else {
            events::acquire_left_to_ttl(key, cause);
        }
    }
}

/// A cleanup in progress. If it is dropped with its runtime, it moves to another runtime.
pub(super) struct Unfinished<'a> {
    keeper: &'a KeeperState,
    /// `None` once the key is released.
    cleanup: Option<Cleanup>,
}

impl Unfinished<'_> {
    /// Releases the owner. Returns the cleanup if the owner is now quarantined.
    async fn finish(mut self, awaiting_reply: impl Sized) -> Option<Cleanup> {
        let is_quarantined = self.keeper.release(self.cleanup.as_mut()?, awaiting_reply).await;
        self.cleanup.take().filter(|_| is_quarantined)
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if let Some(cleanup) = self.cleanup.take() {
            self.keeper.move_to_other_runtime(cleanup);
        }
        self.keeper.unreleased.end();
    }
}
