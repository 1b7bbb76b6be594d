//! The owners whose acquire of a large semaphore got no reply.
//!
//! The server normally tries only a few permits, and looks for the owner's lease among those. But a nearly full
//! semaphore grants any permit, so after a lost reply, the server has to look at all of them. Otherwise the owner could
//! get a second permit, which would stay idle until its TTL expires.

use std::collections::HashSet;

use super::{
    operation::{Action, Operation},
    reply::Reply,
};
use crate::{
    types::{error::StoreError, key::Key, token::OwnerToken},
    util::sync::Mutex,
};

/// The largest semaphore for which the server always reads every permit. `schema/routines.sql` has the same number.
const MAX_SMALL_PERMITS: usize = 64;

#[derive(Default)]
pub(super) struct Unanswered(Mutex<HashSet<OwnerToken>>);

impl Unanswered {
    /// Marks an acquire as a repetition if the owner's earlier one may have been granted.
    pub(super) fn mark(&self, key: &Key, owner: &OwnerToken, acquire: &mut Operation) {
        if key.permits() > MAX_SMALL_PERMITS && self.0.lock().contains(owner) {
            acquire.action = Action::AcquireAgain;
        }
    }

    /// Records the outcome of an acquire.
    pub(super) fn record(&self, key: &Key, owner: &OwnerToken, reply: &Result<Reply, StoreError>) {
        match reply {
            Ok(_) => self.remove(key, owner),
            Err(error) if error.outcome_unknown() && key.permits() > MAX_SMALL_PERMITS => {
                self.0.lock().insert(*owner);
            }
            Err(_) => {}
        }
    }

    /// Removes an owner. The manager releases every owner that it gives up on without a reply.
    pub(super) fn remove(&self, key: &Key, owner: &OwnerToken) {
        if key.permits() > MAX_SMALL_PERMITS {
            self.0.lock().remove(owner);
        }
    }
}
