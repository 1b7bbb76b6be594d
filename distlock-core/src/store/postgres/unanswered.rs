//! The owners whose acquire of a large semaphore got no reply.
//!
//! The server normally tries only a few permits, and looks for the owner's lease among those. But a nearly full
//! semaphore grants any permit, so after a lost reply, the server has to look at all of them. Otherwise the owner could
//! get a second permit, which would stay idle until its TTL expires.
//!
//! The few permits are derived from the owner token, and the server takes one if more of them are free than there are
//! earlier waiters. An earlier request that arrives after its repetition can still get the owner a second permit, but
//! the semaphore's limit holds.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    operation::{Action, Operation},
    reply::Reply,
};
use crate::{
    store::cache::SweptMap,
    types::{error::StoreError, key::Key, token::OwnerToken},
    util::sync::Mutex,
};

/// The largest semaphore for which the server always reads every permit. `schema/rules.sql` has the same number.
const MAX_SMALL_PERMITS: usize = 64;

/// How long an owner that is never released is remembered after its latest acquire. A call repeats its acquire within
/// seconds.
const REMEMBER_FOR: Duration = Duration::from_secs(600);

/// The owners, and when to forget each. A reply does not end the doubt: if the renewal that confirms the grant fails,
/// the owner sends another acquire.
#[derive(Default)]
pub(super) struct Unanswered(Mutex<SweptMap<OwnerToken, Instant>>);

impl Unanswered {
    /// Marks an acquire as a repetition if the owner's earlier one may have been granted.
    pub(super) fn mark(&self, key: &Key, owner: &OwnerToken, acquire: &mut Operation) {
        if key.permits() > MAX_SMALL_PERMITS && self.0.lock().values.contains_key(owner) {
            acquire.action = Action::AcquireAgain;
        }
    }

    /// Records the outcome of an acquire.
    pub(super) fn record(&self, key: &Key, owner: &OwnerToken, reply: &Result<Reply, StoreError>) {
        if key.permits() <= MAX_SMALL_PERMITS {
            return;
        }
        let (now, mut owners) = (Instant::now(), self.0.lock());
        if reply.as_ref().is_err_and(StoreError::outcome_unknown) || owners.values.contains_key(owner) {
            owners.insert(*owner, now + REMEMBER_FOR, |until| *until <= now);
        }
    }

    /// Removes an owner. The manager releases every owner that it gives up on without a reply.
    pub(super) fn remove(&self, key: &Key, owner: &OwnerToken) {
        if key.permits() > MAX_SMALL_PERMITS {
            self.0.lock().values.remove(owner);
        }
    }
}
