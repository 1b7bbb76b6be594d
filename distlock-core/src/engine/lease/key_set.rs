//! Connects the leases of a call with several keys.
//!
//! The lease of the last key stands for the call: it has the call's `max_hold`, and its listeners are woken when any of
//! the keys is lost. Every other lease points directly at it, so that nothing takes longer in a large set.

use std::sync::{Arc, Weak};

use super::Lease;

/// A lease's place among the leases of its call.
pub(super) enum KeySet {
    Last { earlier: Box<[Arc<Lease>]> },
    Earlier { last: Weak<Lease> },
}

impl Lease {
    /// Makes this lease the last of a set.
    pub(crate) fn complete_set(self: &Arc<Self>, earlier: Box<[Arc<Self>]>) {
        for lease in &earlier {
            let _ = lease.key_set.set(KeySet::Earlier { last: Arc::downgrade(self) });
        }
        let _ = self.key_set.set(KeySet::Last { earlier });
    }

    /// Iterates over this lease, and over the other leases of its call if this is the last one.
    pub(crate) fn and_earlier(&self) -> impl Iterator<Item = &Self> {
        let earlier = match self.key_set.get() {
            Some(KeySet::Last { earlier }) => &earlier[..],
            _ => &[],
        };
        std::iter::once(self).chain(earlier.iter().map(|lease| &**lease))
    }

    /// Returns the last lease of the call, unless that is this lease.
    pub(super) fn last_of_set(&self) -> Option<Arc<Self>> {
        match self.key_set.get()? {
            KeySet::Earlier { last } => last.upgrade(),
            KeySet::Last { .. } => None,
        }
    }
}
