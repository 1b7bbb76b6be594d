//! Leases in this process's memory. They follow tokio's clock, so a test may pause it.

use std::{future::pending, sync::Arc, time::Duration};

use tokio::{sync::Notify, time::Instant};

use super::{Acquired, Done, Hint, HintFuture, HolderPages, Store, StoreFuture, notes::Swept};
use crate::{
    clock::WallClock,
    error::{StoreError, StoreErrorKind},
    holder::{Holder, HolderId},
    key::Key,
    limits::{DEFAULT_TTL, MAX_PERMITS},
    sync::Mutex,
    token::{FencingToken, OwnerToken},
};

/// Keeps leases in memory: the store of [`LockManager::in_memory`](crate::LockManager::in_memory), for tests,
/// examples and programs of one process.
///
/// It keeps the same contract as Redis. A clone shares the leases, so two managers on clones of one store
/// compete as two processes do. It excludes nobody outside this process, and its leases end with the process.
///
/// # Examples
/// ```
/// # extern crate distlock_core as distlock;
/// use distlock::{LockManager, MemoryStore};
///
/// # async fn example() -> Result<(), distlock::LockError> {
/// // Two processes on one server, as a test would have them.
/// let store = MemoryStore::new();
/// let one = LockManager::builder().store(store.clone()).build()?;
/// let other = LockManager::builder().store(store).build()?;
/// let held = one.lock("order:42").acquire().await?;
/// assert!(other.lock("order:42").try_acquire().await?.is_none());
/// held.release().await?;
/// assert!(other.lock("order:42").try_acquire().await?.is_some());
/// # Ok(()) }
/// # let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
/// # runtime.block_on(example()).unwrap();
/// ```
#[derive(Clone, Default)]
pub struct MemoryStore {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// An entry that is empty is removed by the next operation on its key, or by a sweep.
    entries: Swept<Key, Entry>,
    fences: Fences,
}

/// All that is kept of one key.
#[derive(Default)]
struct Entry {
    /// One for each permit that is held.
    leases: Vec<Lease>,
    done: Option<Finished>,
    /// The holders that were broken, and until when they cannot take the key again.
    broken: Vec<(HolderId, Instant)>,
    /// Notified by the next release, and when the fault ends. Each hint that is waited for has a clone.
    freed: Option<Arc<Notify>>,
    fault: Option<Fault>,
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

struct Lease {
    permit: usize,
    owner: OwnerToken,
    ends: Instant,
    /// The fencing token, if the acquire asked for one. It is the key's fencing counter for as long as the
    /// lease lasts.
    fence: Option<FencingToken>,
}

/// The work of a key that is done.
struct Finished {
    by: OwnerToken,
    until: Instant,
    result: String,
}

/// One fencing counter serves all keys: a number that rises over all of them rises for each.
#[derive(Default)]
struct Fences {
    /// The value of the highest token granted or raised.
    last: u64,
    /// Keeps tokens rising over a restart of the process, as on Redis.
    clock: WallClock,
}

/// What one operation works on, under the store's lock. Nothing in the entry has lapsed by `now`.
struct Visit<'a> {
    key: &'a Key,
    entry: Entry,
    fences: &'a mut Fences,
    now: Instant,
}

/// How long a broken owner cannot take its key again at the least.
const BROKEN_FOR: Duration = Duration::from_secs(60);

/// How many keys a page of a list has at the most.
const PAGE: usize = 256;

impl MemoryStore {
    /// Makes a store without leases.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes a store with another clock for its fencing tokens, for tests of clocks that are wrong.
    #[doc(hidden)]
    pub fn with_wall_clock(clock: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        let store = Self::new();
        store.state.lock().fences.clock = WallClock::of(clock);
        store
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.state.lock().entries.values.keys().cloned().collect()
    }

    /// The holders of the keys, and who has done the work of free ones.
    pub(crate) fn holders(&self, keys: &[Key]) -> Vec<Holder> {
        keys.iter().flat_map(|key| self.visit(key, |visit| visit.holders())).collect()
    }

    /// Gives the key the fault that `change` makes of the one that it has, and returns that one.
    #[cfg(feature = "testing")]
    pub(crate) fn change_fault(
        &self,
        key: &Key,
        change: impl FnOnce(Option<Fault>) -> Option<Fault>,
    ) -> Option<Fault> {
        self.visit(key, |Visit { entry, .. }| {
            let before = entry.fault;
            entry.fault = change(before);
            if before.is_some() {
                entry.tell_waiters();
            }
            before
        })
    }

    /// Does an operation on a key at the first poll.
    fn change<T>(
        &self,
        key: &Key,
        operation: impl FnOnce(&mut Visit) -> T + Send + 'static,
    ) -> StoreFuture<T> {
        let (store, key) = (self.clone(), key.clone());
        Box::pin(async move {
            store.visit(&key, |visit| match visit.entry.fault {
                Some(Fault::Fails(kind)) => Err(StoreError::new(kind, "the test lets the store fail")),
                _ => Ok(operation(visit)),
            })
        })
    }

    /// Does an operation on a key now.
    fn visit<T>(&self, key: &Key, operation: impl FnOnce(&mut Visit) -> T) -> T {
        let State { entries, fences } = &mut *self.state.lock();
        let (entry, now) = (entries.values.remove(key).unwrap_or_default(), Instant::now());
        let mut visit = Visit { key, entry, fences, now };
        visit.entry.lapse(now);
        let answer = operation(&mut visit);
        if !visit.entry.lapse(now) {
            entries.insert(key.clone(), visit.entry, |other| other.lapse(now));
        }
        answer
    }
}

impl Entry {
    /// Forgets what has lapsed. Returns whether nothing is left.
    fn lapse(&mut self, now: Instant) -> bool {
        self.leases.retain(|lease| lease.ends > now);
        self.broken.retain(|(_, until)| *until > now);
        self.done.take_if(|done| done.until <= now);
        self.leases.is_empty() && self.broken.is_empty() && self.done.is_none() && self.fault.is_none()
    }

    /// Ends the lease that `is_meant`, and tells the waiters.
    fn free(&mut self, is_meant: impl Fn(&Lease) -> bool) -> Option<Lease> {
        let at = self.leases.iter().position(is_meant)?;
        self.tell_waiters();
        Some(self.leases.remove(at))
    }

    fn tell_waiters(&mut self) {
        if let Some(freed) = self.freed.take() {
            freed.notify_waiters();
        }
    }

    /// Ends at the next release. It is made under the lock, so that one before the first poll is not missed.
    fn next_release(&mut self) -> HintFuture {
        let freed = Arc::clone(self.freed.get_or_insert_default()).notified_owned();
        Box::pin(async {
            freed.await;
            Hint::MayBeFree
        })
    }
}

impl Fences {
    fn raise(&mut self, fence: FencingToken) {
        self.last = self.last.max(fence.value());
    }
}

impl Visit<'_> {
    /// Grants the permit that the owner has, or else the first free one. A quorum has a `proposal` for the
    /// token.
    fn acquire(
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

    fn grant(&mut self, permit: usize, owner: OwnerToken, ttl: Duration, fence: Option<FencingToken>) {
        if let Some(fence) = fence {
            self.fences.raise(fence);
        }
        self.entry.leases.push(Lease { permit, owner, ends: self.now + ttl, fence });
    }

    fn renew(&mut self, owner: OwnerToken, ttl: Duration) -> bool {
        let now = self.now;
        if self.is_broken(owner) {
            return false;
        }
        let Some(lease) = self.lease_of(owner) else { return false };
        lease.ends = now + ttl;
        true
    }

    fn done(&self) -> Option<Done> {
        let Finished { by, until, result } = self.entry.done.as_ref()?;
        Some(Done::new(Holder::new(self.key.name(), by), Some(*until - self.now), result.clone()))
    }

    /// The holder of a permit. Permit 0 also shows the key's waiters, or who has done its work.
    fn holder(&self, permit: usize) -> Option<Holder> {
        let Some(lease) = self.lease(permit) else {
            return if permit == 0 { Some(self.done()?.holder) } else { None };
        };
        let freed = self.entry.freed.as_ref().filter(|_| permit == 0);
        let waiters = freed.map_or(0, |freed| Arc::strong_count(freed) as u64 - 1);
        let holder = Holder::new(self.key.name(), &lease.owner).with_permit(permit);
        Some(holder.with_remaining(Some(lease.ends - self.now)).with_waiters(Some(waiters)))
    }

    fn holders(&self) -> Vec<Holder> {
        (0..MAX_PERMITS).filter_map(|permit| self.holder(permit)).collect()
    }

    fn is_broken(&self, owner: OwnerToken) -> bool {
        self.entry.broken.iter().any(|(holder, _)| *holder == HolderId::from(&owner))
    }

    fn free_permit(&self) -> Option<usize> {
        (0..self.key.permits()).find(|permit| self.lease(*permit).is_none())
    }

    fn lease(&self, permit: usize) -> Option<&Lease> {
        self.entry.leases.iter().find(|lease| lease.permit == permit)
    }

    /// The lease of the permit that the key names, unless it is another owner's.
    fn lease_of(&mut self, owner: OwnerToken) -> Option<&mut Lease> {
        self.entry.leases.iter_mut().find(|lease| lease.permit == self.key.permit() && lease.owner == owner)
    }
}

impl Store for MemoryStore {
    fn grants_permits(&self) -> bool {
        true
    }

    fn releases_failed_acquires(&self) -> bool {
        false
    }

    fn acquire(&self, key: &Key, &owner: &OwnerToken, ttl: Duration, fenced: bool) -> StoreFuture<Acquired> {
        self.change(key, move |visit| visit.acquire(owner, ttl, fenced, None))
    }

    fn acquire_proposed(
        &self,
        key: &Key,
        &owner: &OwnerToken,
        ttl: Duration,
        proposal: FencingToken,
    ) -> StoreFuture<Acquired> {
        self.change(key, move |visit| visit.acquire(owner, ttl, true, Some(proposal)))
    }

    fn raise_fence(&self, key: &Key, &owner: &OwnerToken, fence: FencingToken) -> StoreFuture<bool> {
        self.change(key, move |visit| {
            let lease = visit.lease_of(owner).filter(|lease| lease.fence <= Some(fence));
            let Some(lease) = lease else { return false };
            lease.fence = Some(fence);
            visit.fences.raise(fence);
            true
        })
    }

    fn take_again(
        &self,
        key: &Key,
        &owner: &OwnerToken,
        rest_of_ttl: Duration,
        fence: Option<FencingToken>,
    ) -> StoreFuture<bool> {
        self.change(key, move |visit| {
            let permit = visit.key.permit();
            if let Some(lease) = visit.lease(permit) {
                return lease.owner == owner;
            }
            if visit.is_broken(owner) {
                return false;
            }
            visit.grant(permit, owner, rest_of_ttl, fence);
            true
        })
    }

    fn renew(&self, key: &Key, &owner: &OwnerToken, ttl: Duration) -> StoreFuture<bool> {
        self.change(key, move |visit| visit.renew(owner, ttl))
    }

    fn release(&self, key: &Key, &owner: &OwnerToken) -> StoreFuture<bool> {
        self.change(key, move |visit| visit.entry.free(|lease| lease.owner == owner).is_some())
    }

    fn mark_done(
        &self,
        key: &Key,
        &owner: &OwnerToken,
        ttl: Duration,
        lasts: Duration,
        result: &str,
    ) -> StoreFuture<bool> {
        let result = result.to_owned();
        self.change(key, move |visit| {
            let holds = visit.renew(owner, ttl);
            if holds {
                visit.entry.done = Some(Finished { by: owner, until: visit.now + lasts, result });
            }
            holds
        })
    }

    fn done(&self, key: &Key) -> StoreFuture<Option<Done>> {
        self.change(key, |visit| visit.done())
    }

    fn inspect(&self, key: &Key) -> StoreFuture<Option<Holder>> {
        self.change(key, |visit| match (visit.entry.fault, visit.key.permit()) {
            (Some(Fault::Busy), 0) => {
                Some(Holder::unknown(visit.key.name()).with_remaining(Some(DEFAULT_TTL)))
            }
            (_, permit) => visit.holder(permit),
        })
    }

    fn list(&self, namespace: &str, prefix: &str) -> HolderPages {
        let (store, namespace, prefix) = (self.clone(), namespace.to_owned(), prefix.to_owned());
        HolderPages::new(None, move |keys: Option<Vec<Key>>| {
            // The keys are copied at the first page: they are in this memory anyway.
            let mut keys = keys.unwrap_or_else(|| {
                let found = store.keys().into_iter().filter_map(|key| Key::found(&namespace, key.as_str()));
                found.filter(|key| key.name().starts_with(&prefix)).collect()
            });
            let page = keys.split_off(keys.len().saturating_sub(PAGE));
            let page = (!page.is_empty()).then(|| (store.holders(&page), Some(keys)));
            Box::pin(async { Ok(page) })
        })
    }

    fn break_lock(&self, key: &Key, holder: HolderId) -> StoreFuture<bool> {
        self.change(key, move |Visit { entry, now, .. }| {
            if entry.fault == Some(Fault::Busy) {
                return false;
            }
            if entry.done.take_if(|done| Holder::new("", &done.by).done().id() == Some(holder)).is_some() {
                return true;
            }
            let ends = entry.free(|lease| HolderId::from(&lease.owner) == holder).map(|lease| lease.ends);
            entry.broken.push((holder, ends.unwrap_or(*now).max(*now + BROKEN_FOR)));
            ends.is_some()
        })
    }

    fn hint(&self, key: &Key, _owner: &OwnerToken) -> HintFuture {
        self.visit(key, |visit| match visit.free_permit() {
            Some(_) if visit.entry.fault.is_none() => Box::pin(async { Hint::MayBeFree }),
            _ => visit.entry.next_release(),
        })
    }

    fn wait_for_change(&self, key: &Key) -> HintFuture {
        self.visit(
            key,
            |Visit { entry, .. }| {
                if entry.leases.is_empty() { Box::pin(pending()) } else { entry.next_release() }
            },
        )
    }
}
