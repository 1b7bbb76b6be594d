//! What the rules need to know about an owner.

use std::{
    hash::Hash,
    time::{Duration, SystemTime},
};

use crate::types::{
    holder::{Holder, HolderId},
    token::OwnerToken,
};

/// An owner token, in the form in which a store keeps it.
pub(in crate::store) trait Owner: Copy + Eq + Hash {
    /// How long a waiter may need to notice that its turn has come.
    const TIME_TO_NOTICE: Duration = Duration::ZERO;

    /// `key` excludes the namespace.
    fn holder(&self, key: &str) -> Holder;

    fn id(&self) -> HolderId;

    /// Returns when the token was generated.
    fn since(&self) -> SystemTime;
}

impl Owner for OwnerToken {
    fn holder(&self, key: &str) -> Holder {
        Holder::new(key, self)
    }

    fn id(&self) -> HolderId {
        self.into()
    }

    fn since(&self) -> SystemTime {
        self.drawn_at()
    }
}
