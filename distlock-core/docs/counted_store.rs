use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use distlock::{
    Holder, HolderId,
    store::{
        Acquired, Capabilities, Enqueue, HintFuture, HolderPages, Key, NextWaiter, OwnerToken, Store,
        StoreFuture,
    },
};

/// Counts the renewals of another store.
struct Counted<S> {
    store: S,
    renewals: Arc<AtomicU64>,
}

impl<S: Store> Store for Counted<S> {
    fn acquire(&self, key: &Key, owner: &OwnerToken, ttl: Duration, fenced: bool) -> StoreFuture<Acquired> {
        self.store.acquire(key, owner, ttl, fenced)
    }

    fn renew(&self, key: &Key, owner: &OwnerToken, ttl: Duration) -> StoreFuture<bool> {
        self.renewals.fetch_add(1, Ordering::Relaxed);
        self.store.renew(key, owner, ttl)
    }

    fn release(&self, key: &Key, owner: &OwnerToken) -> StoreFuture<bool> {
        self.store.release(key, owner)
    }

    fn inspect(&self, key: &Key) -> StoreFuture<Option<Holder>> {
        self.store.inspect(key)
    }

    fn inspect_all(&self, key: &Key) -> StoreFuture<Vec<Holder>> {
        self.store.inspect_all(key)
    }

    fn list(&self, namespace: &str, prefix: &str) -> HolderPages {
        self.store.list(namespace, prefix)
    }

    fn break_lock(&self, key: &Key, holder: HolderId) -> StoreFuture<bool> {
        self.store.break_lock(key, holder)
    }

    // The defaults of the next three methods would lose the inner store's guarantees.

    fn release_in_order(&self, key: &Key, owner: &OwnerToken) -> StoreFuture<bool> {
        self.store.release_in_order(key, owner)
    }

    fn keep_taken(&self, key: &Key, owner: &OwnerToken, rest: Duration) -> StoreFuture<bool> {
        self.store.keep_taken(key, owner, rest)
    }

    fn end_requests(&self) -> StoreFuture<()> {
        self.store.end_requests()
    }

    // The capabilities include read-write locks, which need the wait queue: without it, readers could
    // starve writers. The five methods after this one are that queue, so forward all of them together.

    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    fn acquire_or_enqueue(
        &self,
        key: &Key,
        owner: &OwnerToken,
        ttl: Duration,
        fenced: bool,
        enqueue: Enqueue,
    ) -> StoreFuture<Acquired> {
        self.store.acquire_or_enqueue(key, owner, ttl, fenced, enqueue)
    }

    fn is_queued(&self, owner: &OwnerToken) -> bool {
        self.store.is_queued(owner)
    }

    fn register_waiter(&self, key: &Key, owner: &OwnerToken) -> bool {
        self.store.register_waiter(key, owner)
    }

    fn release_and_hand_over(&self, key: &Key, owner: &OwnerToken, next: NextWaiter) -> StoreFuture<bool> {
        self.store.release_and_hand_over(key, owner, next)
    }

    fn hint(&self, key: &Key, owner: &OwnerToken) -> HintFuture {
        self.store.hint(key, owner)
    }
}
