//! A store in memory with the faults that a test has set.

use std::{collections::HashMap, sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::{
    error::{StoreError, StoreErrorKind},
    holder::{Holder, HolderId},
    key::Key,
    limits::DEFAULT_TTL,
    store::{Acquired, Done, Hint, HintFuture, HolderPages, MemoryStore, Store, StoreFuture},
    sync::Mutex,
    token::OwnerToken,
};

/// A store in memory whose keys can be taken by another owner, and whose operations can fail. A clone is the
/// same store.
#[derive(Clone, Default)]
pub(super) struct TestStore {
    pub(super) memory: MemoryStore,
    faults: Arc<Mutex<Faults>>,
}

/// What a test has set for each key. The drop of the sender tells that it has ended.
type Faults = HashMap<Key, (FaultKind, watch::Sender<()>)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// Another owner holds the key.
    Busy,
    /// Every operation for the key fails.
    Fails(StoreErrorKind),
}

impl TestStore {
    /// Sets a fault in place of the one that the key had.
    pub(super) fn set(&self, key: Key, kind: FaultKind) {
        self.faults.lock().insert(key, (kind, watch::Sender::default()));
    }

    /// Ends the key's fault, if it `is_meant`.
    pub(super) fn end(&self, key: &Key, is_meant: impl Fn(FaultKind) -> bool) {
        let mut faults = self.faults.lock();
        if faults.get(key).is_some_and(|(kind, _)| is_meant(*kind)) {
            faults.remove(key);
        }
    }

    pub(super) fn fault(&self, key: &Key) -> Option<FaultKind> {
        self.faults.lock().get(key).map(|(kind, _)| *kind)
    }

    /// An operation in memory, unless the key has a fault when it is first polled. `busy` is the answer for a
    /// key that another owner holds, if that makes a difference.
    fn unless_faulty<T: Send + 'static>(
        &self,
        key: &Key,
        busy: Option<T>,
        operation: StoreFuture<T>,
    ) -> StoreFuture<T> {
        let (store, key) = (self.clone(), key.clone());
        Box::pin(async move {
            match (store.fault(&key), busy) {
                (Some(FaultKind::Fails(kind)), _) => {
                    Err(StoreError::new(kind, "the test lets the store fail"))
                }
                (Some(FaultKind::Busy), Some(busy)) => Ok(busy),
                _ => operation.await,
            }
        })
    }
}

/// The other owner renews its lease all the time.
const REMAINING: Duration = DEFAULT_TTL;

impl Store for TestStore {
    fn grants_permits(&self) -> bool {
        true
    }

    fn acquire(&self, key: &Key, owner: &OwnerToken, ttl: Duration, fenced: bool) -> StoreFuture<Acquired> {
        let busy = Acquired::busy(Some(REMAINING));
        self.unless_faulty(key, Some(busy), self.memory.acquire(key, owner, ttl, fenced))
    }

    fn renew(&self, key: &Key, owner: &OwnerToken, ttl: Duration) -> StoreFuture<bool> {
        self.unless_faulty(key, None, self.memory.renew(key, owner, ttl))
    }

    fn release(&self, key: &Key, owner: &OwnerToken) -> StoreFuture<bool> {
        self.unless_faulty(key, None, self.memory.release(key, owner))
    }

    fn mark_done(
        &self,
        key: &Key,
        owner: &OwnerToken,
        ttl: Duration,
        lasts: Duration,
        result: &str,
    ) -> StoreFuture<bool> {
        self.unless_faulty(key, None, self.memory.mark_done(key, owner, ttl, lasts, result))
    }

    fn done(&self, key: &Key) -> StoreFuture<Option<Done>> {
        self.unless_faulty(key, None, self.memory.done(key))
    }

    fn inspect(&self, key: &Key) -> StoreFuture<Option<Holder>> {
        let other = Holder::unknown(key.name()).with_remaining(Some(REMAINING));
        self.unless_faulty(key, (key.permit() == 0).then_some(Some(other)), self.memory.inspect(key))
    }

    fn list(&self, namespace: &str, prefix: &str) -> HolderPages {
        self.memory.list(namespace, prefix)
    }

    fn break_lock(&self, key: &Key, holder: HolderId) -> StoreFuture<bool> {
        self.unless_faulty(key, Some(false), self.memory.break_lock(key, holder))
    }

    fn hint(&self, key: &Key, owner: &OwnerToken) -> HintFuture {
        // Made under the lock, so that an end between now and the first poll is not missed. A hint that did
        // not wait for the end would have waiters ask again at once, without end.
        let fault = self.faults.lock().get(key).map(|(_, fault)| fault.subscribe());
        match fault {
            Some(mut fault) => Box::pin(async move {
                let _ = fault.changed().await;
                Hint::MayBeFree
            }),
            None => self.memory.hint(key, owner),
        }
    }
}
