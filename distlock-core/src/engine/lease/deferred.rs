//! The releases that guards have left to a keeper, and that the store has not confirmed yet.
//!
//! A keeper's queue belongs to one runtime, and is too long to search. This index covers all runtimes of a manager, so
//! that a call can find the releases that it may have overtaken.

use std::{array, collections::VecDeque, hash::BuildHasher, sync::Arc};

use tokio::{sync::Mutex as AsyncMutex, time::Instant};
use tokio_util::sync::CancellationToken;

use super::Lease;
use crate::{
    types::key::Key,
    util::{sync::Mutex, sys::Seed},
};

/// Enough for a list to be empty most of the time, and still quick to search after a mass drop.
const SHARDS: usize = 256;

/// One manager's deferred releases, sharded by the hash of their key.
///
/// Each shard is a plain list, roughly oldest first, which is also the usual order of removal. A map would have to hold
/// many releases per key, for permits and readers, and a `BTreeMap` added 4% to the instructions of a lock with a dropped
/// guard.
pub(crate) struct DeferredReleases {
    shards: [Mutex<VecDeque<Deferred>>; SHARDS],
    hasher: Seed,
}

struct Deferred {
    /// Lets a search skip other keys without reading their leases.
    key_hash: u64,
    lease: Arc<Lease>,
    /// Allocated by the first call that waits for this release.
    awaited: Option<Arc<AwaitedRelease>>,
    /// Whether the release was [left to later calls](DeferredEntry::leave_to_later_calls).
    is_orphaned: bool,
}

impl Deferred {
    fn is_for(&self, key: &Key, key_hash: u64) -> bool {
        self.key_hash == key_hash && self.lease.key == *key
    }
}

/// What the calls that wait for one release share.
pub(crate) struct AwaitedRelease {
    pub(crate) lease: Arc<Lease>,
    /// Cancelled when the store has confirmed the release, or the keeper has given up.
    pub(crate) ended: CancellationToken,
    /// Held by the call that sends the release itself, so that a crowd of calls sends it only once.
    pub(crate) sender: AsyncMutex<()>,
}

/// Keeps a release in the index until it is dropped.
pub(crate) struct DeferredEntry {
    index: Arc<DeferredReleases>,
    lease: Arc<Lease>,
}

impl DeferredEntry {
    /// Keeps the release in the index, because no keeper is left to send it. A later call for the key then sends it.
    pub(crate) fn leave_to_later_calls(self, now: Instant) {
        let (shard, key_hash) = self.index.shard_of(&self.lease.key);
        let mut releases = shard.lock();
        // Nothing else removes the orphans whose keys are not used again.
        releases.retain(|release| !release.is_orphaned || release.lease.deadline() > now);
        // Dropping `self` removes the first entry of its lease, so add a second one.
        releases.push_back(Deferred {
            key_hash,
            lease: Arc::clone(&self.lease),
            awaited: None,
            is_orphaned: true,
        });
    }
}

impl Drop for DeferredEntry {
    fn drop(&mut self) {
        self.index.remove(&self.lease);
    }
}

impl Default for DeferredReleases {
    fn default() -> Self {
        Self { shards: array::from_fn(|_| Mutex::default()), hasher: Seed::default() }
    }
}

impl DeferredReleases {
    pub(crate) fn insert(self: &Arc<Self>, lease: &Arc<Lease>) -> DeferredEntry {
        let (shard, key_hash) = self.shard_of(&lease.key);
        shard.lock().push_back(Deferred {
            key_hash,
            lease: Arc::clone(lease),
            awaited: None,
            is_orphaned: false,
        });
        DeferredEntry { index: Arc::clone(self), lease: Arc::clone(lease) }
    }

    /// Removes a lease's release if it is there, and wakes the calls that wait for it.
    pub(crate) fn remove(&self, lease: &Arc<Lease>) {
        let mut releases = self.shard_of(&lease.key).0.lock();
        let position = releases.iter().position(|release| Arc::ptr_eq(&release.lease, lease));
        let removed = position.and_then(|position| releases.swap_remove_front(position));
        // A waker can run any code, so it is called outside the lock.
        drop(releases);
        if let Some(awaited) = removed.and_then(|removed| removed.awaited) {
            awaited.ended.cancel();
        }
    }

    /// Whether the key has a deferred release, which may be that of a permit or a reader.
    pub(crate) fn contains(&self, key: &Key) -> bool {
        let (shard, key_hash) = self.shard_of(key);
        shard.lock().iter().any(|release| release.is_for(key, key_hash))
    }

    /// Returns one of the key's releases, for a lease that was granted no later than `granted_by`.
    pub(crate) fn find(&self, key: &Key, granted_by: Instant) -> Option<Arc<AwaitedRelease>> {
        let (shard, key_hash) = self.shard_of(key);
        let mut releases = shard.lock();
        let Deferred { lease, awaited, .. } = releases
            .iter_mut()
            .find(|release| release.is_for(key, key_hash) && release.lease.granted.at <= granted_by)?;
        let awaited = awaited.get_or_insert_with(|| {
            let lease = Arc::clone(lease);
            Arc::new(AwaitedRelease { lease, ended: CancellationToken::new(), sender: AsyncMutex::new(()) })
        });
        Some(Arc::clone(awaited))
    }

    /// Returns the key's shard and hash.
    #[expect(clippy::cast_possible_truncation, reason = "only the low bits select the shard")]
    fn shard_of(&self, key: &Key) -> (&Mutex<VecDeque<Deferred>>, u64) {
        let key_hash = self.hasher.hash_one(key);
        (&self.shards[key_hash as usize % SHARDS], key_hash)
    }
}
