//! Lets a store tell the holders of its leases that its server may have lost them.
//!
//! The holders then renew at once, and so learn of a loss. Meanwhile, the store grants nothing for [`RESTART_PAUSE`].
#![cfg_attr(
    not(any(feature = "redis", feature = "postgres")),
    allow(dead_code, reason = "no store has a server")
)]

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use crate::util::sync::Mutex;

/// How long a store grants nothing after it has noticed that its server may have lost leases. A holder tries to reconnect at
/// least once a second, so it has noticed too by then.
pub(crate) const RESTART_PAUSE: Duration = Duration::from_secs(2);

/// Something that renews leases.
pub trait Renewer: Send + Sync {
    /// Returns whether there is a lease to renew.
    fn has_leases(&self) -> bool;

    /// Renews every lease now, in the background.
    fn renew_now(&self);
}

/// The renewers of a store's leases.
#[derive(Default)]
pub(crate) struct Renewers(Mutex<Vec<Weak<dyn Renewer>>>);

impl Renewers {
    pub(crate) fn add(&self, renewer: Weak<dyn Renewer>) {
        let mut all = self.0.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(renewer);
    }

    pub(crate) fn have_leases(&self) -> bool {
        self.alive().iter().any(|renewer| renewer.has_leases())
    }

    pub(crate) fn renew_now(&self) {
        self.alive().iter().for_each(|renewer| renewer.renew_now());
    }

    fn alive(&self) -> Vec<Arc<dyn Renewer>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}
