//! Releases a key or ends a wait: with one plain command if the key is uncontended, and through its
//! [wait queue](super::queue) otherwise.

use std::time::Duration;

use super::{
    channel::Channel,
    commands::{AcquireArgs, wrong_type_as_not_owned},
    key_op::{KeyOp, Result},
    keys::KEY_PERMITS,
    permits::hints::OwnerStage,
    queue::QueueStatus,
    script::OwnerArg,
};
use crate::{
    store::NextWaiter,
    types::{clock::Moment, token::OwnerToken},
    util::sync::pinned,
};

/// A lease older than this may have attracted polling waiters, so its release marks the key as contended. A
/// caller that re-acquires immediately then checks for them instead of sending a plain `SET NX`.
const LONG_LEASE: Duration = Duration::from_secs(1);

/// Sent in place of an entry, this lets a release skip the queue unless the lock is marked as having waiters.
const UNLESS_MARKED: &str = "unless-marked";

/// How a release is sent.
pub(super) enum ReleaseMode {
    /// Tries the cheapest command first. If there may be waiters, the queue script follows in a second round
    /// trip.
    Awaited,
    /// Runs the script right away, because a later command could overtake a second round trip.
    InOrder,
    /// Runs the script with an acquire request for this waiter of the same process (the *nominee*).
    HandOverTo(NextWaiter),
}

/// A waiter in this process whose acquire request is sent as part of a release.
struct Nominee<'a> {
    owner: OwnerToken,
    entry: String,
    sent: Moment,
    channel: &'a Channel,
}

impl KeyOp {
    /// Releases the owner's lease or cancels its wait. A released key is handed to the first waiter.
    ///
    /// `entries` are the queue entries that the owner may still have, or `None` if it never waited.
    pub(super) async fn release(
        self,
        owner: OwnerToken,
        entries: Option<Vec<String>>,
        release_mode: ReleaseMode,
    ) -> Result<bool> {
        if owner.age() > LONG_LEASE {
            self.record_held();
        }
        let is_awaited = !matches!(release_mode, ReleaseMode::InOrder);
        let next = match release_mode {
            ReleaseMode::HandOverTo(next) if self.store.may_nominate(&self.key) => Some(next),
            _ => None,
        };
        let known_permit = self.known_permit(&owner);
        // A hand-over is a grant, so the queue is not used during a grant delay.
        if self.has_queue() && self.may_grant().is_ok() {
            let is_uncontended = entries.is_none() && next.is_none() && self.may_be_uncontended();
            let released = if let Some(permit) = known_permit {
                pinned(|| self.hand_over_permit(owner, permit, entries)).await
            } else if !is_uncontended {
                pinned(|| self.hand_over(owner, entries, next)).await
            } else if is_awaited {
                self.delete_or_hand_over(owner).await
            } else {
                let released = pinned(|| self.release_by_queue((OwnerArg(owner), UNLESS_MARKED))).await;
                released.map(|reply| reply.is_some()).or_else(wrong_type_as_not_owned)
            };
            if let Some(released) = self.unless_queue_denied(released) {
                return released;
            }
        } else if let Some(next) = next {
            self.waiters().wake_owner(&next.owner);
        }
        pinned(|| self.release_any(owner)).await
    }

    /// Returns the permit that a releasing owner is expected to hold. Returns `None` if the key is not a semaphore's,
    /// or if the owner may hold any permit or none.
    fn known_permit(&self, owner: &OwnerToken) -> Option<usize> {
        if self.key.permits() == 1 {
            return None;
        }
        match (self.key.permit(), self.store.seen.permits.forget(owner)) {
            // The key also has the number 0 if its caller does not know the permit.
            (0, Some(OwnerStage::FirstRequest | OwnerStage::Unknown)) => None,
            (0, Some(OwnerStage::Holds(permit))) | (permit, _) => Some(permit),
        }
    }

    /// Releases one permit. Reads the others in a second round trip if the owner does not hold that permit.
    async fn hand_over_permit(
        &self,
        owner: OwnerToken,
        permit: usize,
        entries: Option<Vec<String>>,
    ) -> Result<bool> {
        let op = Self { key: self.key.at_permit(permit), ..self.clone() };
        let released = op.release_permit(OwnerArg(owner), entries.as_deref().unwrap_or_default()).await;
        if !released.or_else(wrong_type_as_not_owned)? {
            return self.hand_over(owner, entries, None).await;
        }
        self.store.seen.permits.on_released(&op.key, owner.age() > LONG_LEASE);
        self.waiters().on_release_confirmed(&owner);
        Ok(true)
    }

    /// Deletes the lock if it has no waiters. Otherwise hands it over in a second round trip.
    async fn delete_or_hand_over(&self, owner: OwnerToken) -> Result<bool> {
        if self.delete(owner).await? {
            return Ok(true);
        }
        self.record_held();
        pinned(|| self.hand_over(owner, None, None)).await
    }

    /// Releases the owner's lease without using the queue. Tries every permit, because the owner's permit is
    /// unknown after an acquire that got no reply.
    async fn release_any(&self, owner: OwnerToken) -> Result<bool> {
        // One request covers all permits in the set.
        let (likely, permits) = (self.key.permit().min(KEY_PERMITS), self.key.permits().min(KEY_PERMITS + 1));
        for permit in (likely..permits).chain(0..likely) {
            if (Self { key: self.key.at_permit(permit), ..self.clone() })
                .release_without_queue(owner, None)
                .await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn hand_over(
        &self,
        owner: OwnerToken,
        entries: Option<Vec<String>>,
        next: Option<NextWaiter>,
    ) -> Result<bool> {
        let nominee = next.and_then(|next| self.nominate(&next));
        let nominee_entry = nominee.as_ref().map_or("", |nominee| &nominee.entry);
        let ended = self.release_by_queue((OwnerArg(owner), nominee_entry, entries)).await;
        if let Some(Nominee { owner: next, entry, sent, channel }) = &nominee {
            match &ended {
                Ok(Some((QueueStatus::Granted, granted))) => {
                    let is_unwanted = self.waiters().on_hand_over(
                        &channel.name,
                        || self.key.clone(),
                        next,
                        granted,
                        Some(*sent),
                        self.store.has_replicas(),
                    );
                    // On another thread, the nominee's own release may have overtaken this grant. A shutdown does not
                    // wait for the task that releases unwanted keys, which still covers a failure here.
                    if is_unwanted {
                        let _ = pinned(|| self.release_by_queue((OwnerArg(*next), ""))).await;
                    }
                }
                Ok(Some((QueueStatus::Queued | QueueStatus::Requeued, _))) => {
                    self.waiters().on_queued(next, entry, *sent);
                }
                Ok(Some((QueueStatus::Polling, _))) => self.start_polling(next),
                Err(error) if error.outcome_unknown() => self.waiters().nominated_in_doubt(&self.key, next),
                Ok(None) | Err(_) => self.waiters().wake_owner(next),
            }
        }
        if ended.is_ok() {
            self.waiters().on_release_confirmed(&owner);
        }
        ended.map(|ended| ended.is_some()).or_else(wrong_type_as_not_owned)
    }

    /// Prepares the request that a release sends on behalf of `next`. Returns `None` if the connection has no
    /// ready channel, or if the waiter has left or already has a queue entry.
    fn nominate(&self, next: &NextWaiter) -> Option<Nominee<'_>> {
        let Some(channel) = self.connection.channel.as_deref().filter(|channel| channel.is_ready()) else {
            // The waiter has registered on another connection, and has to send its own request.
            self.waiters().wake_owner(&next.owner);
            return None;
        };
        let NextWaiter { owner, ttl, fenced, waiting_since } = *next;
        let sent = Moment::now();
        let entry = self.entry(AcquireArgs { owner, ttl, fenced }, sent.at - waiting_since, &channel.name);
        let is_nominated = self.waiters().try_nominate(&owner, ttl, &entry, &channel.name);
        is_nominated.then_some(Nominee { owner, entry, sent, channel })
    }
}
