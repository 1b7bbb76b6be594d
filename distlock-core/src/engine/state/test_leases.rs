//! Tracks a test manager's leases, so that tests can inspect them and simulate their loss.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, OnceLock, Weak},
};

use tokio::time::Instant;

use crate::{
    engine::lease::Lease,
    types::{error::LostReason, key::Key},
    util::sync::{Mutex, MutexGuard},
};

/// A test manager's leases and planned losses. For any other manager this stays uninitialised.
#[derive(Default)]
pub(crate) struct TestLeases(OnceLock<Mutex<State>>);

#[derive(Default)]
struct State {
    /// A lease is added when it begins, and removed when its guard is dropped.
    leases: Vec<Weak<Lease>>,
    /// The loss to apply to the next lease of each key.
    planned: HashMap<Key, LostReason>,
    /// The name of every key that has ever had a lease.
    acquired: BTreeSet<String>,
    /// The end of the latest lock delay of each key.
    delayed_until: HashMap<Key, Instant>,
}

impl TestLeases {
    /// Turns tracking on. Call this before the manager is used.
    pub(crate) fn enable(&self) {
        drop(self.state());
    }

    /// Adds a lease that has no guard yet, and applies any loss planned for its key. Does nothing unless
    /// tracking is on.
    pub(crate) fn add(&self, lease: &Arc<Lease>) {
        if self.0.get().is_none() {
            return;
        }
        let mut state = self.state();
        if let Some(reason) = state.planned.remove(&lease.key) {
            lease.plan_loss(reason);
        }
        state.acquired.insert(lease.key.name().to_owned());
        state.leases.push(Arc::downgrade(lease));
    }

    /// Removes a lease whose guard was dropped. The keeper may keep the lease alive for longer.
    pub(crate) fn remove(&self, lease: &Lease) {
        let Some(mut state) = self.0.get().map(Mutex::lock) else { return };
        state.leases.retain(|other| !std::ptr::eq(other.as_ptr(), lease));
        if let Some(until) = lease.end_of_lock_delay(Instant::now()) {
            state.delayed_until.insert(lease.key.clone(), until);
        }
    }

    /// Returns whether the key is in the lock delay of a cancelled function.
    pub(crate) fn is_delayed(&self, key: &Key) -> bool {
        self.state().delayed_until.get(key).is_some_and(|until| *until > Instant::now())
    }

    /// Returns the name of every key that has ever had a lease.
    pub(crate) fn acquired(&self) -> BTreeSet<String> {
        self.state().acquired.clone()
    }

    /// Marks the key's current lease as lost, or plans the loss of its next lease.
    pub(crate) fn lose(&self, key: Key, reason: LostReason) {
        let mut state = self.state();
        let held = state.leases_of(&key).find(|lease| lease.check().is_ok());
        match held {
            Some(lease) => lease.lose(reason),
            None => drop(state.planned.insert(key, reason)),
        }
    }

    /// Returns whether a locked function is running under the key's lease, or `None` if no guard has the key.
    pub(crate) fn has_body(&self, key: &Key) -> Option<bool> {
        // A lost lease counts too, because its guard or locked function keeps the key until it is dropped.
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
