//! The leases of one manager, for tests that look at them and lose them.

use std::{
    collections::HashMap,
    sync::{Arc, MutexGuard, OnceLock, Weak},
};

use crate::{error::LostReason, key::Key, lease::Lease, sync::Mutex};

/// The leases that a test's manager has been granted, and the losses that the test has planned. Every other
/// manager has none.
#[derive(Default)]
pub(crate) struct TestLeases(OnceLock<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Leases are added when they begin. Those that are gone are removed at the next addition.
    leases: Vec<Weak<Lease>>,
    /// The next lease of the key takes its loss.
    planned: HashMap<Key, LostReason>,
}

impl TestLeases {
    /// Makes the manager a test's, before it is used.
    pub(crate) fn enable(&self) {
        drop(self.state());
    }

    /// Adds a lease that has no guard yet, if the manager is a test's. It takes the loss that is planned for
    /// its key.
    pub(crate) fn add(&self, lease: &Arc<Lease>) {
        if self.0.get().is_none() {
            return;
        }
        let mut state = self.state();
        if let Some(reason) = state.planned.remove(&lease.key) {
            lease.plan_loss(reason);
        }
        state.leases.push(Arc::downgrade(lease));
    }

    /// Forgets a lease whose guard has ended. The keeper may have it for longer.
    pub(crate) fn remove(&self, lease: &Lease) {
        if let Some(state) = self.0.get() {
            state.lock().leases.retain(|other| !std::ptr::eq(other.as_ptr(), lease));
        }
    }

    /// Loses the key's lease, or plans the loss of the next one.
    pub(crate) fn lose(&self, key: Key, reason: LostReason) {
        let mut state = self.state();
        let held = state.leases_of(&key).find(|lease| lease.check().is_ok());
        match held {
            Some(lease) => lease.lose(reason),
            None => drop(state.planned.insert(key, reason)),
        }
    }

    /// Whether a body runs under the key's lease; `None` if no guard has the key.
    pub(crate) fn has_body(&self, key: &Key) -> Option<bool> {
        // A lease that was lost counts too: its guard or its body keeps the key until it is dropped.
        self.state().leases_of(key).map(|lease| lease.bodies.number() > 0).max()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.get_or_init(Mutex::default).lock()
    }
}

impl State {
    fn leases_of(&self, key: &Key) -> impl Iterator<Item = Arc<Lease>> {
        self.leases.iter().filter_map(Weak::upgrade).filter(move |lease| lease.key == *key)
    }
}
