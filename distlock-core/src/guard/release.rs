//! How a guard ends: by a release that is waited for, in the background, or by its drop.

use std::{
    future::{self, poll_fn},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, future::join};
use tokio::{task::unconstrained, time::Instant};

use super::LockGuard;
use crate::{
    clock::Moment,
    error::{LockError, LostReason, StoreError},
    events,
    lease::{Ending, Farewell, Sent},
    options::Release,
    shared::Phase,
    store::{StoreFuture, retry::Resending},
    wait_queue::WaitQueue,
};

impl LockGuard {
    /// Releases the lock, and waits until the store has confirmed it.
    ///
    /// A waiter of this runtime with [`fair(false)`](crate::LockRequest::fair) may get the lease directly
    /// instead. The work of a lock with [`once`](crate::LockRequest::once) is done from then on.
    ///
    /// # Errors
    /// - [`LockError::Lost`] if the lease had ended before, so that another holder may have been in.
    /// - [`LockError::Store`] if the store did not confirm. The release is then tried again in the background
    ///   until the ttl is over.
    /// - [`LockError::Config`] outside of a tokio runtime. The lease's own runtime then releases the key.
    ///
    /// If the store has not confirmed that the work is done, the error says why.
    ///
    /// # Cancel safety
    /// If the future is dropped, the release goes on in the background. The key is free when the server has
    /// answered it, and after the ttl at the latest. With [`once`](crate::LockRequest::once), the work may then
    /// not be noted as done.
    pub async fn release(mut self) -> Result<(), LockError> {
        if let Some(below) = self.below.take() {
            // All are sent at once. Boxed, so that the release of one key stays small.
            let (this, below) = Box::pin(join(self.release(), below.release())).await;
            return this.and(below);
        }
        let marked = if self.lease.once.is_some() { Box::pin(self.mark_done("")).await } else { Ok(()) };
        let now = Moment::now();
        let status = self.lease.status(now);
        marked.and(self.release_at(now, status).await)
    }

    /// Releases the lock, whose lease has this status at `now`.
    async fn release_at(self, now: Moment, status: Result<Duration, LostReason>) -> Result<(), LockError> {
        self.ensure_runtime("release")?;
        // Before the lease is untracked: a shutdown waits for this release, or releases the lease itself.
        let _under_way = self.keeper.shared().begin_call();
        self.keeper.untrack(&self.lease);
        self.lease.end_hold(|| now);
        let queue = self.queue_for_release();
        if self.hand_over_locally(queue.as_deref(), || now) {
            return Ok(());
        }
        let (answer, resent) = SentRelease::new(&self, queue.as_deref(), now).answer().await;
        let lease = &self.lease;
        // Whatever the answer is, no task may take the lease over any more.
        lease.released.store(true, Ordering::Release);
        let was_owner = match answer {
            // The second of two sendings finds the key gone if the first has released it.
            Ok(released) => released || resent,
            Err(error) => {
                events::store_failed(&lease.key, &error);
                lease.set_ending(Ending::Unconfirmed);
                self.keeper.see_off(lease.farewell(Moment::now()));
                return Err(error.for_key(lease.key.name()));
            }
        };
        self.keeper.wait_queues().notify_released(&lease.key);
        if let Some(rest) = lease.rest_of_farewell(now) {
            self.keeper.see_off(rest);
        }
        match status {
            Err(reason) => Err(lease.lost_error(reason)),
            Ok(_) if was_owner => {
                lease.set_ending(Ending::Confirmed);
                Ok(())
            }
            Ok(_) => {
                lease.lose(LostReason::NotOwner);
                Err(lease.lost_error(LostReason::NotOwner))
            }
        }
    }

    /// Releases the lock after its body. Nothing that goes wrong here may replace the body's value.
    #[doc(hidden)]
    pub async fn finish(mut self) {
        if let Some(below) = self.below.take() {
            Box::pin(join(self.finish(), below.finish())).await;
            return;
        }
        // A lease that ran out is left to the keeper: no caller is to wait for a server that may well be the
        // reason.
        let now = Moment::now();
        let status = self.lease.status(now);
        if !matches!(status, Ok(_) | Err(LostReason::MaxHold)) {
            return;
        }
        if self.lease.release == Release::Background {
            self.let_go();
            return;
        }
        let (shared, key) = (Arc::clone(self.keeper.shared()), self.lease.key.clone());
        // If the store panics, the keeper releases the key.
        let Ok(released) = AssertUnwindSafe(self.release_at(now, status)).catch_unwind().await else {
            return;
        };
        match released {
            // The end of the guard reports a loss.
            Ok(()) | Err(LockError::Lost { .. }) => {}
            // The keeper goes on trying, and counts the failure when it gives up.
            Err(error @ LockError::Store { .. }) => {
                events::release_failed(&key, &error);
            }
            Err(error) => shared.count_failed_release(&key, &error),
        }
    }

    /// Sends the release before every later command of this runtime, and leaves its answer to the keeper.
    pub(crate) fn let_go(mut self) {
        let below = self.below.take();
        let _ = catch_unwind(AssertUnwindSafe(|| self.release_in_background(Moment::now())));
        if let Some(below) = below {
            below.let_go();
        }
    }

    fn release_in_background(self, now: Moment) {
        // Before the lease is untracked: a shutdown waits until a keeper has the release.
        let _under_way = self.keeper.shared().begin_call();
        self.keeper.untrack(&self.lease);
        self.lease.end_hold(|| now);
        let queue = self.queue_for_release();
        if self.hand_over_locally(queue.as_deref(), || now) {
            return;
        }
        let mut release = SentRelease::new(&self, queue.as_deref(), now);
        // The first poll sends it, in this task, so that no later command overtakes it. The body may have
        // used up the task's budget, without which nothing would be sent. The answer wakes nobody: the keeper
        // looks for it.
        let sent = unconstrained(poll_fn(|cx| Poll::Ready(release.poll(cx)))).now_or_never();
        if let Some(Poll::Ready((answer, _))) = sent {
            release.command = Some(Resending::new(Box::pin(future::ready(answer))));
        }
    }

    /// Hands the lease to a waiter of this runtime that takes it as it is.
    fn hand_over_locally(&self, queue: Option<&WaitQueue>, now: impl FnOnce() -> Moment) -> bool {
        let Some(queue) = queue else { return false };
        let (lease, shared) = (&self.lease, self.keeper.shared());
        let make = || {
            // Waiters are refused from the beginning of a drain on.
            let takes = shared.phase() == Phase::Running;
            takes.then(|| lease.local_hand_over(now())).flatten()
        };
        let handed_over = queue.hand_over_locally(lease.ttl, make);
        if handed_over {
            lease.set_ending(Ending::HandedOver);
            lease.released.store(true, Ordering::Release);
        }
        handed_over
    }

    /// The queue whose contender may be served by the release: that of the lease's runtime, if it is the
    /// current one.
    ///
    /// The release does not name a waiter of another runtime, which may stand still. It wakes that runtime's
    /// contender, which then asks the store.
    fn queue_for_release(&self) -> Option<Arc<WaitQueue>> {
        let queue = self.keeper.wait_queues().find(&self.lease.key)?;
        if self.keeper.is_of_this_runtime() {
            return Some(queue);
        }
        queue.note_released_elsewhere();
        None
    }
}

impl LockGuard {
    /// Marks the lease as lost. Reports how it was held, and an earlier loss unless the keeper has reported
    /// it.
    fn report_end(&self) {
        let lease = &self.lease;
        lease.end_hold(Moment::now);
        let hold = if events::is_heard() { lease.hold() } else { None };
        if let Some(reason) = lease.close() {
            events::lost(&lease.key, lease.span(), reason);
        }
        if let Some(hold) = hold {
            events::released(&lease.key, lease.span(), &hold);
        }
    }
}

/// A release that has been sent. Dropped without an answer, it goes on in the background.
struct SentRelease<'a> {
    guard: &'a LockGuard,
    keep_until: Option<Instant>,
    /// The command, until its answer is there.
    command: Option<Resending<bool>>,
}

impl<'a> SentRelease<'a> {
    fn new(guard: &'a LockGuard, queue: Option<&WaitQueue>, now: Moment) -> Self {
        let keep_until = guard.lease.keep_until(now);
        let command = Resending::new(Self::send(guard, keep_until, queue));
        Self { guard, keep_until, command: Some(command) }
    }

    fn send(guard: &LockGuard, keep_until: Option<Instant>, queue: Option<&WaitQueue>) -> StoreFuture<bool> {
        let LockGuard { lease, keeper, .. } = guard;
        keeper.shared().send_release(&lease.key, &lease.owner, keep_until, queue)
    }

    /// The store's answer, and whether the release was sent twice.
    async fn answer(mut self) -> (Result<bool, StoreError>, bool) {
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(Result<bool, StoreError>, bool)> {
        let Some(command) = &mut self.command else { return Poll::Pending };
        let (guard, keep_until) = (self.guard, self.keep_until);
        let send = || Self::send(guard, keep_until, guard.queue_for_release().as_deref());
        let answer = ready!(command.poll(cx, send));
        let resent = command.was_resent();
        self.command = None;
        Poll::Ready((answer, resent))
    }
}

impl Drop for SentRelease<'_> {
    fn drop(&mut self) {
        if let Some(command) = self.command.take() {
            let LockGuard { lease, keeper, .. } = self.guard;
            lease.released.store(true, Ordering::Release);
            let sent = Some(Sent::Release { command, lease: Arc::clone(lease) });
            keeper.see_off(Farewell { sent, ..lease.farewell(Moment::now()) });
        }
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        let lease = &self.lease;
        let released = lease.released.load(Ordering::Acquire);
        // Before the lease is untracked: a shutdown waits until a keeper has the release.
        let _under_way = (!released).then(|| self.keeper.shared().begin_call());
        let released = released || {
            self.keeper.untrack(lease);
            self.hand_over_locally(self.queue_for_release().as_deref(), Moment::now)
        };
        // It marks the lease as lost, for a call chain that still has the body.
        self.report_end();
        if !released {
            self.keeper.see_off(lease.farewell(Moment::now()));
        }
        self.keeper.shared().guard_ended();
    }
}
