//! Acquires several keys for one call, all or nothing.
//!
//! The call requests the keys in sorted groups, and those of a group concurrently. If a key is held, the call keeps
//! the keys that sort before it, releases those that sort after it, and waits in that key's queue. A call therefore only
//! waits for a key that sorts after every key it holds, which rules out deadlock between two calls.
//!
//! A key may be lost before the last one is granted. The call then releases all keys and starts over, within
//! its `wait`.
//!
//! After its wait, the call continues with the keys that follow the busy key. So a busy key only repeats the requests
//! of one group, however large the set is.

use futures_util::{
    FutureExt, StreamExt,
    future::{Either, join_all},
    stream::FuturesUnordered,
};
use tokio::time::Instant;

use super::{Call, FailedRequest, LATE_GRANT_RETRY_WINDOW, ScopedOwner, has_passed};
use crate::{
    guard::LockGuard,
    types::{
        clock::Moment,
        error::{LockError, LostReason, StoreError, StoreErrorKind},
        key::Key,
        options::{Options, Wait},
    },
};

/// How many keys are requested at once. After a busy key, the rest of its group is released and requested again.
const GROUP_LEN: usize = 64;

impl Call<'_> {
    /// Acquires `keys` instead of `self.key`. The list must be sorted, non-empty and free of duplicates.
    ///
    /// # Cancel safety
    /// See [`Call`], for each key. Every granted key has a guard, which releases it on drop.
    pub(crate) async fn acquire_all(&self, keys: Vec<Key>) -> Result<LockGuard, LockError> {
        // Wait before the first request, so that the call holds no key meanwhile.
        let releases: Vec<_> = keys.iter().filter_map(|key| self.earlier_releases(key)).collect();
        if !releases.is_empty() {
            self.wait_for_releases(releases).await;
        }
        let deadline = self.options.wait.deadline(self.began);
        // The start of the current streak of attempts that lost a key during their last round trip.
        let mut late_since = None;
        loop {
            let mut held = Vec::new();
            let has_all = self.take_in_order(&keys, &mut held).await;
            let held = LockGuard::combine(held);
            let loss = held.as_ref().and_then(lost_key);
            if let Some(guard) = held {
                if matches!(has_all, Ok(true)) && loss.is_none() {
                    return Ok(guard);
                }
                guard.release_all_in_background();
            }
            match (has_all?, loss) {
                (_, Some((key, LostReason::Shutdown))) => {
                    return Err(StoreError::shut_down().for_key(key.name()));
                }
                (true, Some((key, reason))) => {
                    let (error, now) = (too_late(reason), Instant::now());
                    let failing_for = now - *late_since.get_or_insert(now);
                    if deadline.is_some_and(|end| now >= end)
                        || failing_for >= error.retry_window(self.options.ttl)
                    {
                        return Err(error.for_key(key.name()));
                    }
                }
                _ => late_since = None,
            }
        }
    }

    /// Acquires the keys and adds their guards to `held`. Returns false if a key was lost while the call
    /// waited for another.
    async fn take_in_order(&self, keys: &[Key], held: &mut Vec<LockGuard>) -> Result<bool, LockError> {
        // The last key is granted last, so `max_hold` and `renew = false` apply only to its lease and are
        // timed from its grant.
        let lower = &Options { renew: true, max_hold: None, ..*self.options };
        let call_for = |at: usize| {
            let options = if at + 1 == keys.len() { self.options } else { lower };
            Call { key: &keys[at], options, reached_key: Moment::now(), ..*self }
        };
        let deadline = self.options.wait.deadline(self.began);
        // After a transient store error, each request needs a permit to retry. If the keys of later groups needed none, the
        // last key could be granted long before the others.
        let mut latest_error: Option<StoreError> = None;
        while held.len() < keys.len() {
            let group = held.len()..keys.len().min(held.len() + GROUP_LEN);
            let error = latest_error.as_ref();
            let request = |at| async move {
                match error {
                    None => call_for(at).acquire(Wait::No).await,
                    Some(error) => Box::pin(call_for(at).request_after(error, deadline)).await,
                }
            };
            let mut first_error = None;
            for result in join_all(group.map(request)).await {
                match result {
                    Ok(guard) if first_error.is_none() => held.push(guard),
                    Ok(guard) => guard.release_all_in_background(),
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            let Some(first_error) = first_error else { continue };
            if has_passed(deadline) {
                return Err(first_error);
            }
            let call = call_for(held.len());
            let waiting = match first_error {
                LockError::Store { source, .. } if source.is_transient() => {
                    latest_error = Some(source.clone());
                    // The group's owners are being released, so the call continues with a new one.
                    let failed = FailedRequest { owner: ScopedOwner::new(&call), error: source };
                    let retrying = call.retry_until(deadline, failed);
                    Either::Left(Box::pin(retrying).map(|result| call.guard_or_error(result)))
                }
                _ => Either::Right(call.acquire(self.options.wait)),
            };
            let mut losses: FuturesUnordered<_> = held.iter().map(LockGuard::lost).collect();
            let guard = tokio::select! {
                biased;
                Some(_) = losses.next() => return Ok(false),
                guard = waiting => guard?,
            };
            drop(losses);
            held.push(guard);
            // Check explicitly: if the host or the runtime was stalled, a lease may have expired without a
            // notification.
            if held.iter().any(|guard| lost_key(guard).is_some()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Requests one key of a group after an `error`, as soon as there is a permit to retry.
    async fn request_after(
        mut self,
        error: &StoreError,
        deadline: Option<Instant>,
    ) -> Result<LockGuard, LockError> {
        let Some(permit) = self.wait_for_retry_permit(deadline).await else {
            return Err(error.clone().for_key(self.key.name()));
        };
        // The lease is timed from here.
        self.reached_key = Moment::now();
        permit.hold_during(self.acquire(Wait::No)).await
    }
}

/// Returns one of the guard's lost keys, with the reason. Ignores a loss planned by a test, which is meant
/// for the locked function.
fn lost_key(guard: &LockGuard) -> Option<(Key, LostReason)> {
    let now = Moment::now();
    guard.leases().find_map(|lease| match lease.check_before_poll(now) {
        Err(LockError::Lost { reason, .. }) => Some((lease.key.clone(), reason)),
        _ => None,
    })
}

/// Returns the error for a key that was lost while the requests for other keys were in flight. It has the
/// same retry window as a late grant of a single key.
fn too_late(reason: LostReason) -> StoreError {
    let detail =
        format!("the lock was lost while acquiring the other keys ({reason}); retry, or increase the ttl");
    StoreError::new(StoreErrorKind::TooLate, detail).with_retry_window(LATE_GRANT_RETRY_WINDOW)
}
