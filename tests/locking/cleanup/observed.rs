//! A manager whose requests a test delays, fails and counts.

use std::{ops::Deref, time::Duration};

use distlock::{LockError, LockManager, StoreErrorKind, store::Store};

use super::TTL;
use crate::staged_store::{Fate, Request, StagedStore};

pub(super) const UNAVAILABLE: Fate = Fate::FailsAtOnce(StoreErrorKind::Unavailable);

pub(super) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A store with permits and readers but no wait queue, and its manager.
pub(super) struct Observed {
    pub(super) locks: LockManager,
    store: StagedStore,
}

impl Observed {
    pub(super) fn new() -> Self {
        let mut store = StagedStore::polling();
        store.capabilities = store.memory.capabilities();
        Self { locks: store.builder().ttl(TTL).build().unwrap(), store }
    }

    /// Gives every release this fate, unless a later rule applies.
    #[track_caller]
    pub(super) fn with_releases(fate: Fate) -> Self {
        let store = Self::new();
        store.always(Request::Release, fate);
        store
    }

    pub(super) async fn drop_guard(&self, key: &str) {
        drop(self.locks.lock(key).acquire().await.unwrap());
    }

    /// Returns how many acquires and releases were sent since the last call of this method.
    pub(super) fn take_counts(&self) -> (usize, usize) {
        let sent = self.take_sent();
        let count = |wanted| sent.iter().filter(|sent| sent.request == wanted).count();
        (count(Request::Acquire), count(Request::Release))
    }
}

impl Deref for Observed {
    type Target = StagedStore;

    fn deref(&self) -> &StagedStore {
        &self.store
    }
}

/// Returns how long a call has waited before it failed with `Busy`.
#[track_caller]
pub(super) fn busy_after<T: std::fmt::Debug>(result: Result<T, LockError>) -> Duration {
    match result {
        Err(LockError::Busy { waited, .. }) => waited,
        other => panic!("{other:?}"),
    }
}
