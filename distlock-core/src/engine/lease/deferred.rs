//! The releases that guards have left to a keeper, and that the store has not confirmed yet.
//!
//! A keeper's queue belongs to one runtime, and is too long to search. This index covers all runtimes of a manager, so
//! that a call can find the releases that it could overtake.

use std::{array, collections::VecDeque, hash::BuildHasher, sync::Arc};

use tokio::{
    sync::{Mutex as AsyncMutex, Notify},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::Lease;
use crate::{
    types::key::Key,
    util::{sync::Mutex, sys::Seed},
};

/// Enough for a list to be empty most of the time, and still quick to search after a mass drop.
const SHARDS: usize = 256;

/// One manager's deferred releases, sharded by the hash of their key.
pub(crate) struct DeferredReleases {
    shards: [Mutex<Shard>; SHARDS],
    hasher: Seed,
}

impl Default for DeferredReleases {
    fn default() -> Self {
        Self { shards: array::from_fn(|_| Mutex::default()), hasher: Seed::default() }
    }
}

impl DeferredReleases {
    pub(crate) fn insert(self: &Arc<Self>, lease: &Arc<Lease>) -> DeferredEntry {
        let (shard, key_hash) = self.shard_of(&lease.key);
        let mut shard = shard.lock();
        let number = shard.next_number;
        shard.next_number += 1;
        shard.list_of(lease).push_back(Deferred {
            key_hash,
            number,
            lease: Arc::clone(lease),
            awaited: None,
            is_orphaned: false,
        });
        DeferredEntry { index: Some(Arc::clone(self)), lease: Arc::clone(lease) }
    }

    /// Removes a lease's release if it is there, and wakes the calls that wait for it.
    pub(crate) fn remove(&self, lease: &Arc<Lease>) {
        let mut shard = self.shard_of(&lease.key).0.lock();
        let releases = shard.list_of(lease);
        let position = releases.iter().position(|release| Arc::ptr_eq(&release.lease, lease));
        // Keep the order, so that the calls for a key wait for the same release and share its takeover.
        let removed = position.and_then(|position| releases.remove(position));
        // A waker can run any code, so it is called outside the lock.
        drop(shard);
        if let Some(awaited) = removed.and_then(|removed| removed.awaited) {
            awaited.ended.cancel();
        }
    }

    /// Returns the releases so far that could make a request for `key` busy, or `None` if there are none.
    pub(crate) fn earlier_releases<'a>(&'a self, key: &'a Key) -> Option<EarlierReleases<'a>> {
        let (shard, key_hash) = self.shard_of(key);
        let mut locked = shard.lock();
        let earlier = EarlierReleases { shard, key, key_hash, before: locked.next_number };
        earlier.find_in(&mut locked).is_some().then_some(earlier)
    }

    /// Returns the key's shard and hash.
    #[expect(clippy::cast_possible_truncation, reason = "only the low bits select the shard")]
    fn shard_of(&self, key: &Key) -> (&Mutex<Shard>, u64) {
        let key_hash = self.hasher.hash_one(key);
        (&self.shards[key_hash as usize % SHARDS], key_hash)
    }
}

/// The releases that a call waits for before it requests a key. Later releases do not count, because steady traffic adds
/// them forever.
pub(crate) struct EarlierReleases<'a> {
    shard: &'a Mutex<Shard>,
    key: &'a Key,
    key_hash: u64,
    /// The number of the shard's first release after the call began.
    before: u64,
}

impl EarlierReleases<'_> {
    /// Returns the next release to wait for, or `None` if all have ended.
    pub(crate) fn first_unconfirmed(&self) -> Option<Arc<AwaitedRelease>> {
        let mut shard = self.shard.lock();
        let Deferred { lease, awaited, .. } = self.find_in(&mut shard)?;
        let awaited = awaited.get_or_insert_with(|| {
            Arc::new(AwaitedRelease {
                lease: Arc::clone(lease),
                ended: CancellationToken::new(),
                sender: AsyncMutex::new(()),
                takeover_failed: Notify::new(),
            })
        });
        Some(Arc::clone(awaited))
    }

    fn find_in<'s>(&self, shard: &'s mut Shard) -> Option<&'s mut Deferred> {
        let find = |releases: &'s mut VecDeque<Deferred>| {
            releases.iter_mut().find(|release| {
                release.key_hash == self.key_hash
                    && release.number < self.before
                    && release.lease.key == *self.key
            })
        };
        match find(&mut shard.writers) {
            None if !self.key.is_shared() => find(&mut shard.readers),
            found => found,
        }
    }
}

/// What the calls that wait for one release share.
pub(crate) struct AwaitedRelease {
    pub(crate) lease: Arc<Lease>,
    /// Cancelled when the store has confirmed the release, or the keeper has given up.
    pub(crate) ended: CancellationToken,
    /// Held by the call that sends the release itself, so that a crowd of calls sends it only once.
    pub(crate) sender: AsyncMutex<()>,
    /// Notified when that call's request has failed. This is not remembered, because the store may recover before the
    /// next call.
    pub(crate) takeover_failed: Notify,
}

/// Keeps a release in the index until it is dropped.
pub(crate) struct DeferredEntry {
    /// `None` once the release is left to later calls.
    index: Option<Arc<DeferredReleases>>,
    lease: Arc<Lease>,
}

impl DeferredEntry {
    /// Keeps the release in the index, because no keeper is left to send it. A later call for the key then sends it.
    pub(crate) fn leave_to_later_calls(mut self, now: Instant) {
        let Some(index) = self.index.take() else { return };
        let mut shard = index.shard_of(&self.lease.key).0.lock();
        let releases = shard.list_of(&self.lease);
        // Nothing else removes the orphans whose keys are not used again.
        releases.retain(|release| !release.is_orphaned || release.lease.deadline() > now);
        if let Some(release) = releases.iter_mut().find(|release| Arc::ptr_eq(&release.lease, &self.lease)) {
            release.is_orphaned = true;
        }
    }
}

impl Drop for DeferredEntry {
    fn drop(&mut self) {
        if let Some(index) = &self.index {
            index.remove(&self.lease);
        }
    }
}

/// The releases are in plain lists, oldest first, which is also the usual order of removal. A map would have to
/// hold many releases per key, for permits and readers, and a `BTreeMap` added 4% to the instructions of a lock with a
/// dropped guard.
#[derive(Default)]
struct Shard {
    /// The releases of plain locks and permits.
    writers: VecDeque<Deferred>,
    /// Kept apart because a reader does not wait for readers, and would have to skip all of them after a mass drop.
    readers: VecDeque<Deferred>,
    next_number: u64,
}

impl Shard {
    fn list_of(&mut self, lease: &Lease) -> &mut VecDeque<Deferred> {
        if lease.key.is_shared() { &mut self.readers } else { &mut self.writers }
    }
}

struct Deferred {
    /// Lets a search skip other keys without reading their leases.
    key_hash: u64,
    /// The order of insertion into the shard. A time would not do, because a drop and a call can share an instant.
    number: u64,
    lease: Arc<Lease>,
    /// Allocated by the first call that waits for this release.
    awaited: Option<Arc<AwaitedRelease>>,
    /// Whether the release was [left to later calls](DeferredEntry::leave_to_later_calls).
    is_orphaned: bool,
}
