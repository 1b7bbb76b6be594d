//! A custom store with only the required methods.

use std::time::Duration;

use distlock::{
    Holder,
    store::{Acquired, Key, MemoryStore, OwnerToken, Store, StoreFuture},
};

pub(crate) struct Minimal(pub(crate) MemoryStore);

impl Store for Minimal {
    fn acquire(&self, key: &Key, owner: &OwnerToken, ttl: Duration, fenced: bool) -> StoreFuture<Acquired> {
        self.0.acquire(key, owner, ttl, fenced)
    }

    fn renew(&self, key: &Key, owner: &OwnerToken, ttl: Duration) -> StoreFuture<bool> {
        self.0.renew(key, owner, ttl)
    }

    fn release(&self, key: &Key, owner: &OwnerToken) -> StoreFuture<bool> {
        self.0.release(key, owner)
    }

    fn inspect(&self, key: &Key) -> StoreFuture<Option<Holder>> {
        self.0.inspect(key)
    }
}
