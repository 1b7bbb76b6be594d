//! The state of one key, and the operations on it.

use std::{cell::LazyCell, sync::Arc, time::Duration};

use tokio::{sync::Notify, time::Instant};

use super::{
    leases::{FreePermits, Lease, Leases},
    owner::Owner,
    queue::{ENTRY_TTL, Queue, Request, Waiter},
};
use crate::{
    store::{Acquired, Done, HandOver, Hint, HintFuture, cache::SweptMap},
    types::{
        clock::{Moment, WallClock},
        error::StoreErrorKind,
        holder::{Holder, HolderId},
        key::Key,
        limits::DEFAULT_TTL,
        token::FencingToken,
    },
};

/// Everything that is stored for one key.
pub(in crate::store) struct Entry<O> {
    pub(in crate::store) leases: Leases<O>,
    pub(in crate::store) done: Option<DoneRecord<O>>,
    /// Holders whose lock was broken, and the time until which each is barred from renewing or restoring its
    /// lease.
    pub(in crate::store) tombstones: Vec<(HolderId, Instant)>,
    pub(in crate::store) queue: Queue<O>,
    /// Notified by the next release or change of `fault`. It wakes Redlock waiters, which are not queued.
    freed: Option<Arc<Notify>>,
    pub(in crate::store) fault: Option<Fault>,
}

/// A fault that a test has injected for a key.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "testing"), allow(dead_code))]
pub(crate) enum Fault {
    /// The key appears to be held by another owner that renews its lease forever.
    Busy,
    /// Every operation on the key fails.
    Fails(StoreErrorKind),
}

/// A key's completion record.
pub(in crate::store) struct DoneRecord<O> {
    pub(in crate::store) by: O,
    pub(in crate::store) until: Instant,
    pub(in crate::store) result: String,
}

/// A single fencing counter for all keys. Tokens that increase across all keys also increase for each key.
#[derive(Default)]
pub(in crate::store) struct Fences {
    /// The highest token that has been issued, or that the counter was raised to.
    pub(in crate::store) last: u64,
    /// Tokens are based on the wall clock, as on Redis, so that they keep increasing after the process
    /// restarts.
    pub(in crate::store) clock: WallClock,
}

/// The state that one operation works on while it has the key to itself. Everything that expired by `now`
/// has already been removed from `entry`.
pub(in crate::store) struct Transaction<'a, O> {
    pub(in crate::store) key: &'a Key,
    pub(in crate::store) entry: Entry<O>,
    pub(in crate::store) fences: &'a mut Fences,
    pub(in crate::store) queued: &'a mut SweptMap<O, (Key, Instant)>,
    pub(in crate::store) now: Instant,
}

/// The minimum time for which an owner cannot restore its lease after its lock was broken.
pub(in crate::store) const MIN_TOMBSTONE_TTL: Duration = Duration::from_secs(60);

impl<O: Owner> Default for Entry<O> {
    fn default() -> Self {
        Self {
            leases: Leases::None,
            done: None,
            tombstones: Vec::new(),
            queue: Queue::of(Vec::new()),
            freed: None,
            fault: None,
        }
    }
}

impl<O: Owner> DoneRecord<O> {
    pub(in crate::store) fn to_done(&self, key: &Key, now: Instant) -> Done {
        Done::new(self.by.holder(key.name()), Some(self.until - now), self.result.clone())
    }
}

impl<O: Owner> Entry<O> {
    /// Removes everything that has expired. Returns whether the entry is now empty.
    pub(in crate::store) fn remove_expired(&mut self, now: Instant) -> bool {
        self.leases.remove_expired(now);
        self.tombstones.retain(|(_, until)| *until > now);
        self.done.take_if(|done| done.until <= now);
        if !self.queue.is_empty() {
            self.queue.expire(FreePermits::new(&self.leases, self.fault.is_some()), now);
        }
        self.leases.is_empty()
            && self.queue.is_empty()
            && self.tombstones.is_empty()
            && self.done.is_none()
            && self.fault.is_none()
    }

    /// Returns the permits that are not held. During a fault, no permit is free.
    fn free_permits(&self) -> FreePermits<'_, O> {
        FreePermits::new(&self.leases, self.fault.is_some())
    }

    /// Returns when the next lease or queue entry expires.
    pub(in crate::store) fn next_expiry(&self) -> Option<Instant> {
        let lease = self.leases.next_expiry().map(|(expires, _)| expires);
        lease.into_iter().chain(self.queue.next_expiry()).min()
    }

    /// Ends a pending hint of the owner. A permit that was promised to the owner goes to the next waiter.
    pub(in crate::store) fn stop_listening(&mut self, owner: &O) {
        self.queue.stop_listening(owner);
        if self.queue.get(owner).is_some_and(|waiter| self.free_permits().first(waiter.permits).is_some()) {
            self.queue.wake();
        }
    }

    /// Removes the owner's lease, and wakes the waiters. Returns whether there was a lease.
    pub(in crate::store) fn free(&mut self, owner: &O) -> bool {
        let was_held = self.leases.remove(owner).is_some();
        if was_held {
            self.wake_waiters();
        }
        was_held
    }

    /// Removes the lease with this id, or the leases of all readers. `permit` is where to look first. Returns when
    /// the last of them would have expired.
    pub(in crate::store) fn free_holder(&mut self, id: HolderId, permit: usize) -> Option<Instant> {
        let mut candidates = self.leases.of_permit(permit).into_iter().chain(self.leases.iter());
        let permit = candidates.find(|lease| lease.holder("").id() == Some(id))?.permit;
        drop(candidates);
        let expires = self.leases.of_permit(permit)?.expires;
        while let Some(owner) = self.leases.of_permit(permit).map(|lease| lease.owner) {
            self.free(&owner);
        }
        Some(expires)
    }

    /// Deletes the completion record if it has this id. Returns whether it did.
    pub(in crate::store) fn forget(&mut self, id: HolderId) -> bool {
        self.done.take_if(|record| record.by.holder("").done().id() == Some(id)).is_some()
    }

    pub(in crate::store) fn wake_waiters(&mut self) {
        self.queue.wake();
        if let Some(freed) = self.freed.take() {
            freed.notify_waiters();
        }
    }

    /// Returns a future that completes at the next release. It is registered under the store's mutex, so it
    /// does not miss a release that happens before its first poll.
    pub(in crate::store) fn next_release(&mut self) -> HintFuture {
        let freed = Arc::clone(self.freed.get_or_insert_default()).notified_owned();
        Box::pin(async {
            freed.await;
            Hint::MayBeFree
        })
    }
}

impl Fences {
    fn next_token(&self, proposal: Option<FencingToken>) -> FencingToken {
        FencingToken::draw(self.last, self.clock.micros(), proposal)
    }

    pub(in crate::store) fn raise(&mut self, fence: FencingToken) {
        self.last = self.last.max(fence.value());
    }
}

impl<O: Owner> Transaction<'_, O> {
    /// Grants the permit that the owner already holds, or else the first free one. `proposal` is the fencing
    /// token proposed by a Redlock client.
    pub(in crate::store) fn acquire(
        &mut self,
        owner: O,
        ttl: Duration,
        fenced: bool,
        proposal: Option<FencingToken>,
    ) -> Acquired {
        if self.entry.fault == Some(Fault::Busy) {
            return Acquired::busy(Some(DEFAULT_TTL));
        }
        if let Some(lease) = self.entry.leases.get(&owner) {
            let granted = Acquired::Granted {
                fence: lease.fence,
                permit: lease.permit,
                free_permits: None,
                grant: None,
            };
            if lease.is_handed_over {
                // The owner counts its lease from this request.
                self.entry.leases.update(&owner, |lease| lease.expires = self.now + ttl);
            }
            self.leave_queue(owner);
            return granted;
        }
        let Some(permit) = self.permit_for(owner) else { return self.busy() };
        let fence = fenced.then(|| self.fences.next_token(proposal));
        self.grant(permit, owner, ttl, fence);
        let free = self.available_to(&owner).count(self.key.permits());
        Acquired::Granted { fence, permit, free_permits: Some(free), grant: None }
    }

    pub(in crate::store) fn acquire_or_enqueue(&mut self, request: Request<O>) -> Acquired {
        // Join before acquiring, because this owner may have waited longer than the queued ones.
        self.join_queue(request);
        self.acquire(request.owner, request.ttl, request.fenced, None)
    }

    /// Ends the owner's lease or its wait. Returns whether it had either.
    pub(in crate::store) fn release(&mut self, owner: O) -> bool {
        let was_queued = self.leave_queue(owner);
        self.entry.free(&owner) || was_queued
    }

    /// Grants a permit to a queued owner, if its turn has come.
    pub(in crate::store) fn hand_over(&mut self, owner: O, since: Moment) -> Option<HandOver> {
        let Request { ttl, fenced, .. } = self.entry.queue.get(&owner)?.request;
        let permit = self.permit_for(owner)?;
        let fence = fenced.then(|| self.fences.next_token(None));
        self.grant(permit, owner, ttl, fence);
        self.entry.leases.update(&owner, |lease| lease.is_handed_over = true);
        Some(HandOver { fence, permit, ..HandOver::new(since, ttl) })
    }

    /// Returns `Busy` with the holder, or else with the waiter to which the key is promised.
    fn busy(&self) -> Acquired {
        let name = self.key.name();
        let (holder, remaining) = match (self.lease(0), self.entry.queue.first()) {
            (Some(lease), _) => (lease.holder(name), lease.expires - self.now),
            (None, Some(waiter)) => (waiter.request.owner.holder(name), waiter.request.ttl),
            (None, None) => return Acquired::busy(None),
        };
        Acquired::busy(Some(remaining)).held_by(holder.with_waiters(Some(self.entry.queue.waiting() as u64)))
    }

    pub(in crate::store) fn join_queue(&mut self, request: Request<O>) {
        let now = self.now;
        self.queued
            .insert(request.owner, (self.key.clone(), now + ENTRY_TTL), |(_, expires)| *expires <= now);
        self.entry.queue.join(request, self.key, now);
    }

    /// Removes the owner from the queue. Returns whether it was queued.
    pub(in crate::store) fn leave_queue(&mut self, owner: O) -> bool {
        let was_queued = self.entry.queue.leave(&owner);
        if was_queued {
            self.queued.values.remove(&owner);
            self.entry.queue.wake();
        }
        was_queued
    }

    pub(in crate::store) fn grant(
        &mut self,
        permit: usize,
        owner: O,
        ttl: Duration,
        fence: Option<FencingToken>,
    ) {
        if let Some(fence) = fence {
            self.fences.raise(fence);
        }
        let (first_reader, granted_us) = match self.lease(0).filter(|_| self.key.is_shared()) {
            Some(reader) => (reader.first_reader, reader.granted_us),
            None => (None, self.has_waited(&owner).then(|| self.fences.clock.micros())),
        };
        self.entry.leases.insert(Lease {
            first_reader: self.key.is_shared().then_some(first_reader.unwrap_or(owner)),
            granted_us,
            permit,
            owner,
            expires: self.now + ttl,
            fence,
            is_handed_over: false,
        });
        self.leave_queue(owner);
    }

    /// Returns whether the owner has been queued for long enough to show in a holder's time.
    fn has_waited(&self, owner: &O) -> bool {
        let waited = |waiter: &Waiter<O>| self.now.saturating_duration_since(waiter.request.waiting_since);
        self.entry.queue.get(owner).is_some_and(|waiter| waited(waiter) >= Duration::from_millis(1))
    }

    pub(in crate::store) fn renew(&mut self, owner: O, ttl: Duration) -> bool {
        let now = self.now;
        if self.is_broken(owner) {
            return false;
        }
        let Some(previous) = self.lease_of(owner).map(|lease| lease.expires) else { return false };
        self.entry.leases.update(&owner, |lease| lease.expires = now + ttl);
        if now + ttl < previous {
            // Waiters sleep until the lease expires, which is now earlier.
            self.entry.queue.wake();
        }
        true
    }

    /// Renews the lease of an owner whose completion record the caller stores if this returns true.
    pub(in crate::store) fn renew_for_completion(&mut self, owner: O, ttl: Duration) -> bool {
        let holds = self.renew(owner, ttl);
        if holds {
            // Waiters with `once` read the completion record after each of their requests.
            self.entry.queue.make_all_retry();
        }
        holds
    }

    pub(in crate::store) fn done(&self) -> Option<Done> {
        Some(self.entry.done.as_ref()?.to_done(self.key, self.now))
    }

    /// Returns the holder of a permit. For permit 0, it includes the number of waiters, and falls back to the
    /// completion record if the permit is free.
    pub(in crate::store) fn holder(&self, permit: usize) -> Option<Holder> {
        let Some(lease) = self.lease(permit) else {
            return if permit == 0 { Some(self.done()?.holder) } else { None };
        };
        let waiters = if permit == 0 { self.entry.queue.waiting() as u64 } else { 0 };
        let first_waiter = self.entry.queue.first().filter(|waiter| permit == 0 && !waiter.is_reader);
        let readers = self.entry.leases.readers() as u64;
        let holder = lease
            .holder(self.key.name())
            .with_permit(permit)
            .with_permits(first_waiter.map(|waiter| waiter.permits))
            .with_readers(lease.first_reader.map(|_| readers));
        Some(holder.with_remaining(Some(lease.expires - self.now)).with_waiters(Some(waiters)))
    }

    /// Returns the [`holder`](Self::holder) of each permit, in order.
    pub(in crate::store) fn holders(&self) -> Vec<Holder> {
        let others = self.entry.leases.iter().map(|lease| lease.permit).filter(|permit| *permit > 0);
        [0].into_iter().chain(others).filter_map(|permit| self.holder(permit)).collect()
    }

    pub(in crate::store) fn is_broken(&self, owner: O) -> bool {
        // The id is a hash, so only compute it if there is a tombstone.
        let id = LazyCell::new(|| owner.id());
        self.entry.tombstones.iter().any(|(holder, _)| *holder == *id)
    }

    /// Returns the first permit that is neither held nor promised to a waiter ahead of the owner.
    pub(in crate::store) fn permit_for(&self, owner: O) -> Option<usize> {
        if self.key.is_shared() {
            let is_open =
                self.entry.fault.is_none() && self.lease(0).is_none_or(|lease| lease.first_reader.is_some());
            return (is_open && !self.entry.queue.has_writer_ahead_of(&owner)).then_some(0);
        }
        self.available_to(&owner).first(self.key.permits())
    }

    fn available_to(&self, owner: &O) -> FreePermits<'_, O> {
        self.entry.queue.available_to(owner, self.entry.free_permits())
    }

    /// Returns the permit's lease, or the lease of the reader that expires last.
    pub(in crate::store) fn lease(&self, permit: usize) -> Option<&Lease<O>> {
        self.entry.leases.of_permit(permit)
    }

    /// Returns the lease on the permit that the key specifies, if it belongs to `owner`.
    pub(in crate::store) fn lease_of(&self, owner: O) -> Option<&Lease<O>> {
        self.entry.leases.get(&owner).filter(|lease| lease.permit == self.key.permit())
    }
}
