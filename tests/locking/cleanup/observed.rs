//! A manager whose requests a test delays, fails and counts.

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use distlock::{LockError, LockManager, StoreError, StoreErrorKind};
use tokio::time::{Instant, sleep};

use super::TTL;
use crate::altered_store::{AlteredStore, Operation, WithAllKinds};

pub(super) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// What happens to an operation on its way to the store.
pub(super) enum Fate {
    Passes,
    Takes(Duration),
    Fails,
    Hangs,
}

/// A manager on the paused clock, and the operations that it has sent.
pub(super) struct Observed {
    pub(super) locks: LockManager,
    sent: Arc<Mutex<Vec<Operation>>>,
}

impl Observed {
    /// `fate` gets each operation, the name of its key, and the time since this call.
    pub(super) fn new(fate: impl Fn(Operation, &str, Duration) -> Fate + Send + Sync + 'static) -> Self {
        let (sent, start) = (Arc::new(Mutex::new(Vec::new())), Instant::now());
        let log = Arc::clone(&sent);
        let store = AlteredStore::new(move |operation, key| {
            log.lock().unwrap().push(operation);
            let fate = fate(operation, key.name(), start.elapsed());
            async move {
                match fate {
                    Fate::Passes => {}
                    Fate::Takes(time) => sleep(time).await,
                    Fate::Fails => return Err(StoreError::new(StoreErrorKind::Unavailable, "an outage")),
                    Fate::Hangs => pending().await,
                }
                Ok(())
            }
        });
        Self { locks: LockManager::builder().store(WithAllKinds(store)).ttl(TTL).build().unwrap(), sent }
    }

    /// Only alters the releases.
    pub(super) fn with_releases(fate: impl Fn(&str, Duration) -> Fate + Send + Sync + 'static) -> Self {
        Self::new(
            move |operation, key, at| {
                if operation == Operation::Release { fate(key, at) } else { Fate::Passes }
            },
        )
    }

    pub(super) async fn drop_guard(&self, key: &str) {
        drop(self.locks.lock(key).acquire().await.unwrap());
    }

    /// Returns how many acquires and releases were sent since the last call of this method.
    pub(super) fn take_counts(&self) -> (usize, usize) {
        let sent = std::mem::take(&mut *self.sent.lock().unwrap());
        let count = |wanted| sent.iter().filter(|operation| **operation == wanted).count();
        (count(Operation::Acquire), count(Operation::Release))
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
