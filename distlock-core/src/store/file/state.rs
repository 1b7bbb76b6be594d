//! Applies the shared rules to the contents of a shard.

use std::{mem, time::Duration};

use tokio::time::Instant;

use super::{
    clock,
    directory::Directory,
    errors,
    format::{KeyState, Row, Writer},
    owner::StoredOwner,
    shard::Contents,
    takeover::Takeover,
};
use crate::{
    store::{
        cache::SweptMap,
        rules::{Entry, Fences, Transaction},
    },
    types::{error::StoreError, key::Key, token::OwnerToken},
    util::{sync::Mutex, sys::HashMap},
};

/// This store's owners that are in a wait queue, with the key and the expiry of each entry.
pub(super) type Queued = Mutex<SweptMap<StoredOwner, (Key, Instant)>>;

/// A shard in memory, during one batch of operations.
pub(super) struct State<'a> {
    pub(super) directory: &'a Directory,
    number: u8,
    queued: &'a Queued,
    /// The keys that no operation has used yet.
    rows: Vec<Row<'a>>,
    decoded: HashMap<Key, KeyState>,
    fences: Fences,
    takeover: &'a mut Takeover,
    /// When the last lease or waiter expires that this batch has given the store's mark.
    pub(super) marked_until: Option<Instant>,
    /// Read after the shard, and so after every request of the batch was sent.
    pub(super) now: Instant,
}

impl<'a> State<'a> {
    /// Fencing tokens start above `fence_floor`.
    pub(super) fn new(
        directory: &'a Directory,
        number: u8,
        contents: &'a Contents,
        fence_floor: u64,
        queued: &'a Queued,
        takeover: &'a mut Takeover,
    ) -> Result<Self, StoreError> {
        let mut rows =
            Row::decode_all(&contents.body).ok_or_else(|| errors::damaged_shard(&directory.shard(number)))?;
        let now = clock::now();
        rows.retain(|row| row.until > now);
        let fences = Fences { last: contents.fence.max(fence_floor), ..Fences::default() };
        let decoded = HashMap::default();
        Ok(Self { directory, number, queued, rows, decoded, fences, takeover, marked_until: None, now })
    }

    /// Runs an operation that can create or extend the owner's lease or wait, and marks that as this store's.
    pub(super) fn with_owner<T>(
        &mut self,
        key: &Key,
        owner: &OwnerToken,
        operation: impl FnOnce(&mut Transaction<StoredOwner>, StoredOwner) -> T,
    ) -> Result<T, StoreError> {
        let stored = owner.into();
        let output = self.with_key(key, |txn| operation(txn, stored))?;
        if let Some(state) = self.decoded.get_mut(key)
            && self.takeover.mark(state, stored, owner.allows_takeover())
        {
            let lease = state.entry.leases.get(&stored).map(|lease| lease.expires);
            let wait = state.entry.queue.get(&stored).map(|waiter| waiter.expires);
            self.marked_until = self.marked_until.max(lease).max(wait);
        }
        Ok(output)
    }

    /// Makes the owner's lease end after `rest`, even if its process ends first. Returns whether the owner has a lease.
    pub(super) fn keep_taken(
        &mut self,
        key: &Key,
        owner: StoredOwner,
        rest: Duration,
    ) -> Result<bool, StoreError> {
        let is_kept = self.with_key(key, |txn| txn.renew(owner, rest))?;
        if is_kept && let Some(state) = self.decoded.get_mut(key) {
            self.takeover.mark(state, owner, false);
        }
        Ok(is_kept)
    }

    /// Removes the dead holders and waiters that keep `owner` from getting the key.
    pub(super) fn remove_dead_ahead_of(&mut self, key: &Key, owner: StoredOwner) -> Result<(), StoreError> {
        let is_blocked =
            !self.key(key)?.marks.is_empty() && self.with_key(key, |txn| txn.permit_for(owner).is_none())?;
        if is_blocked && let Some(state) = self.decoded.get_mut(key) {
            self.takeover.remove_ahead_of(state, key, owner);
        }
        Ok(())
    }

    /// Like [`with_key`](Self::with_key), after removing all dead holders and waiters.
    pub(super) fn with_live_owners<T>(
        &mut self,
        key: &Key,
        operation: impl FnOnce(&mut Transaction<StoredOwner>) -> T,
    ) -> Result<T, StoreError> {
        self.key(key)?;
        if let Some(state) = self.decoded.get_mut(key) {
            self.takeover.remove_all(state);
        }
        self.with_key(key, operation)
    }

    /// Runs `operation` on the key's entry.
    pub(super) fn with_key<T>(
        &mut self,
        key: &Key,
        operation: impl FnOnce(&mut Transaction<StoredOwner>) -> T,
    ) -> Result<T, StoreError> {
        let (entry, now) = (mem::take(&mut self.key(key)?.entry), self.now);
        let mut queued = self.queued.lock();
        let mut txn = Transaction { key, entry, fences: &mut self.fences, queued: &mut queued, now };
        txn.entry.remove_expired(now);
        let output = operation(&mut txn);
        txn.entry.remove_expired(now);
        self.key(key)?.entry = txn.entry;
        Ok(output)
    }

    /// Returns the key's state, and decodes it on first use.
    pub(super) fn key(&mut self, key: &Key) -> Result<&mut KeyState, StoreError> {
        if let Some(at) = self.rows.iter().position(|row| row.key == key.as_str()) {
            let damaged = || errors::damaged_shard(&self.directory.shard(self.number));
            self.decoded.insert(key.clone(), KeyState::decode(self.rows[at].state).ok_or_else(damaged)?);
            self.rows.swap_remove(at);
        }
        let new = || KeyState { entry: Entry::default(), granted_at: self.now, marks: HashMap::default() };
        Ok(self.decoded.entry(key.clone()).or_insert_with(new))
    }

    /// Returns the shard's keys in a namespace.
    pub(super) fn keys(&self, namespace: &str) -> Vec<Key> {
        let all = self.rows.iter().map(|row| row.key).chain(self.decoded.keys().map(Key::as_str));
        all.filter_map(|key| Key::from_store_key(namespace, key)).collect()
    }

    /// Encodes the shard. The keys are sorted, so that an unchanged shard has the same bytes.
    pub(super) fn encode(self) -> Contents {
        let decoded = self.decoded.iter();
        let encoded: Vec<_> =
            decoded.filter_map(|(key, state)| Some((key, state.until()?, state.encode()))).collect();
        let mut rows = self.rows;
        rows.extend(encoded.iter().map(|(key, until, state)| Row {
            key: key.as_str(),
            until: *until,
            state,
        }));
        rows.sort_unstable_by_key(|row| row.key);
        let mut body = Writer::default();
        for row in rows {
            row.append_to(&mut body);
        }
        Contents { fence: self.fences.last, body: body.0, is_shifted: false }
    }
}
