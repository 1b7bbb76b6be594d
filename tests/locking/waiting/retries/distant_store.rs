//! The store and the faults that the tests of retries share.

use std::time::Duration;

use distlock::{StoreErrorKind, store::OwnerToken};

use crate::staged_store::{Fate, Request, StagedStore, WaitQueue};

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(100);

pub(super) const UNAVAILABLE: Fate = Fate::FailsAtOnce(StoreErrorKind::Unavailable);
pub(super) const LOST_REPLY: Fate = Fate::LosesReply(StoreErrorKind::TimedOut);
/// The request is not executed, and times out after a minute.
pub(super) const HUNG: Fate = Fate::FailsAfter(Duration::from_secs(60), StoreErrorKind::TimedOut);

/// Returns a store without a wait queue that otherwise behaves like Redis or PostgreSQL.
///
/// Renewals and record checks take a round trip too, so that a call can be cancelled while it confirms a grant.
pub(super) fn distant_store() -> StagedStore {
    let mut store = StagedStore::new();
    store.wait_queue = WaitQueue::Missing;
    store.capabilities.clock_fences = true;
    store.combines_once_steps = true;
    store.round_trip = |request| match request {
        Request::Acquire | Request::Renew | Request::Done => ROUND_TRIP,
        _ => Duration::ZERO,
    };
    store
}

/// Returns a distant store whose first acquire has this fate.
#[track_caller]
pub(super) fn with_first_acquire(fate: Fate) -> StagedStore {
    let store = distant_store();
    store.plan(Request::Acquire, [fate]);
    store
}

/// Returns the owner of each acquire request for the key.
pub(super) fn acquires(store: &StagedStore, key: &str) -> Vec<OwnerToken> {
    store
        .sent(Request::Acquire)
        .iter()
        .filter(|sent| sent.name() == key)
        .filter_map(|sent| sent.owner)
        .collect()
}
