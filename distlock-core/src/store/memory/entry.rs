//! What the in-memory store keeps of one key, and the operations on it.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::Instant};

use crate::{
    clock::WallClock,
    error::StoreErrorKind,
    holder::{Holder, HolderId},
    key::Key,
    limits::{DEFAULT_TTL, MAX_PERMITS},
    store::{Acquired, Done, Hint, HintFuture},
    token::{FencingToken, OwnerToken},
};

/// All that is kept of one key.
#[derive(Default)]
pub(super) struct Entry {
    /// One for each permit that is held.
    pub(super) leases: Vec<Lease>,
    pub(super) done: Option<Finished>,
    /// The holders that were broken, and until when they cannot take the key again.
    pub(super) broken: Vec<(HolderId, Instant)>,
    /// Notified by the next release, and when the fault ends. Each hint that is waited for has a clone.
    pub(super) freed: Option<Arc<Notify>>,
    pub(super) fault: Option<Fault>,
}

/// What a test lets happen to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "testing"), allow(dead_code))]
pub(crate) enum Fault {
    /// Another owner holds the key, and renews its lease all the time.
    Busy,
    /// Every operation for the key fails.
    Fails(StoreErrorKind),
}

pub(super) struct Lease {
    pub(super) permit: usize,
    pub(super) owner: OwnerToken,
    pub(super) ends: Instant,
    /// The fencing token, if the acquire asked for one. It is the key's fencing counter for as long as the
    /// lease lasts.
    pub(super) fence: Option<FencingToken>,
}

/// The work of a key that is done.
pub(super) struct Finished {
    pub(super) by: OwnerToken,
    pub(super) until: Instant,
    pub(super) result: String,
}

/// One fencing counter serves all keys: a number that rises over all of them rises for each.
#[derive(Default)]
pub(super) struct Fences {
    /// The value of the highest token granted or raised.
    pub(super) last: u64,
    /// Keeps tokens rising over a restart of the process, as on Redis.
    pub(super) clock: WallClock,
}

/// What one operation works on, under the store's lock. Nothing in the entry has lapsed by `now`.
pub(super) struct Visit<'a> {
    pub(super) key: &'a Key,
    pub(super) entry: Entry,
    pub(super) fences: &'a mut Fences,
    pub(super) now: Instant,
}

/// How long a broken owner cannot take its key again at the least.
pub(super) const BROKEN_FOR: Duration = Duration::from_secs(60);

impl Entry {
    /// Forgets what has lapsed. Returns whether nothing is left.
    pub(super) fn lapse(&mut self, now: Instant) -> bool {
        self.leases.retain(|lease| lease.ends > now);
        self.broken.retain(|(_, until)| *until > now);
        self.done.take_if(|done| done.until <= now);
        self.leases.is_empty() && self.broken.is_empty() && self.done.is_none() && self.fault.is_none()
    }

    /// Ends the lease that `is_meant`, and tells the waiters.
    pub(super) fn free(&mut self, is_meant: impl Fn(&Lease) -> bool) -> Option<Lease> {
        let at = self.leases.iter().position(is_meant)?;
        self.tell_waiters();
        Some(self.leases.remove(at))
    }

    pub(super) fn tell_waiters(&mut self) {
        if let Some(freed) = self.freed.take() {
            freed.notify_waiters();
        }
    }

    /// Ends at the next release. It is made under the lock, so that one before the first poll is not missed.
    pub(super) fn next_release(&mut self) -> HintFuture {
        let freed = Arc::clone(self.freed.get_or_insert_default()).notified_owned();
        Box::pin(async {
            freed.await;
            Hint::MayBeFree
        })
    }
}

impl Fences {
    pub(super) fn raise(&mut self, fence: FencingToken) {
        self.last = self.last.max(fence.value());
    }
}

impl Visit<'_> {
    /// Grants the permit that the owner has, or else the first free one. A quorum has a `proposal` for the
    /// token.
    pub(super) fn acquire(
        &mut self,
        owner: OwnerToken,
        ttl: Duration,
        fenced: bool,
        proposal: Option<FencingToken>,
    ) -> Acquired {
        if self.entry.fault == Some(Fault::Busy) {
            return Acquired::busy(Some(DEFAULT_TTL));
        }
        if let Some(&Lease { fence, permit, .. }) =
            self.entry.leases.iter().find(|lease| lease.owner == owner)
        {
            return Acquired::Granted { fence, permit, free_permits: None };
        }
        let Some(permit) = self.free_permit() else {
            let holder = self.holder(0).map(Box::new);
            return Acquired::Busy { remaining: holder.as_ref().and_then(|holder| holder.remaining), holder };
        };
        let fence =
            fenced.then(|| FencingToken::draw(self.fences.last, self.fences.clock.micros(), proposal));
        self.grant(permit, owner, ttl, fence);
        Acquired::Granted { fence, permit, free_permits: None }
    }

    pub(super) fn grant(
        &mut self,
        permit: usize,
        owner: OwnerToken,
        ttl: Duration,
        fence: Option<FencingToken>,
    ) {
        if let Some(fence) = fence {
            self.fences.raise(fence);
        }
        self.entry.leases.push(Lease { permit, owner, ends: self.now + ttl, fence });
    }

    pub(super) fn renew(&mut self, owner: OwnerToken, ttl: Duration) -> bool {
        let now = self.now;
        if self.is_broken(owner) {
            return false;
        }
        let Some(lease) = self.lease_of(owner) else { return false };
        lease.ends = now + ttl;
        true
    }

    pub(super) fn done(&self) -> Option<Done> {
        let Finished { by, until, result } = self.entry.done.as_ref()?;
        Some(Done::new(Holder::new(self.key.name(), by), Some(*until - self.now), result.clone()))
    }

    /// The holder of a permit. Permit 0 also shows the key's waiters, or who has done its work.
    pub(super) fn holder(&self, permit: usize) -> Option<Holder> {
        let Some(lease) = self.lease(permit) else {
            return if permit == 0 { Some(self.done()?.holder) } else { None };
        };
        let freed = self.entry.freed.as_ref().filter(|_| permit == 0);
        let waiters = freed.map_or(0, |freed| Arc::strong_count(freed) as u64 - 1);
        let holder = Holder::new(self.key.name(), &lease.owner).with_permit(permit);
        Some(holder.with_remaining(Some(lease.ends - self.now)).with_waiters(Some(waiters)))
    }

    pub(super) fn holders(&self) -> Vec<Holder> {
        (0..MAX_PERMITS).filter_map(|permit| self.holder(permit)).collect()
    }

    pub(super) fn is_broken(&self, owner: OwnerToken) -> bool {
        self.entry.broken.iter().any(|(holder, _)| *holder == HolderId::from(&owner))
    }

    pub(super) fn free_permit(&self) -> Option<usize> {
        (0..self.key.permits()).find(|permit| self.lease(*permit).is_none())
    }

    pub(super) fn lease(&self, permit: usize) -> Option<&Lease> {
        self.entry.leases.iter().find(|lease| lease.permit == permit)
    }

    /// The lease of the permit that the key names, unless it is another owner's.
    pub(super) fn lease_of(&mut self, owner: OwnerToken) -> Option<&mut Lease> {
        self.entry.leases.iter_mut().find(|lease| lease.permit == self.key.permit() && lease.owner == owner)
    }
}
