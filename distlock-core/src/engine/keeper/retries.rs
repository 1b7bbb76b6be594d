//! Limits how many failed releases are retried at a time, and decides when a shutdown stops waiting for them.
//!
//! Each call that times out leaves an owner to release, so a silent store builds a queue that takes many TTLs to time out.

use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::{Notify, Semaphore, SemaphorePermit};

use crate::util::sync::AtomicBool;

/// The limit for owners that are known to hold their keys. Other calls may be waiting for those keys, and there are
/// only as many such owners as there were leases.
const MAX_HOLDERS_IN_FLIGHT: usize = 128;

/// The limit for waiters, and for owners whose acquire got no response.
const MAX_OTHERS_IN_FLIGHT: usize = 16;

/// One keeper's permits. Keepers do not share them, because a stalled runtime would never return its permits.
pub(super) struct Retries {
    holders: Semaphore,
    others: Semaphore,
    /// Whether a release that began during the shutdown has failed, and none has succeeded since. An earlier attempt does
    /// not count, because its timeout can arrive when the store is already back.
    is_failing: AtomicBool,
    started_failing: Notify,
}

impl Retries {
    pub(super) fn new() -> Self {
        Self {
            holders: Semaphore::new(MAX_HOLDERS_IN_FLIGHT),
            others: Semaphore::new(MAX_OTHERS_IN_FLIGHT),
            is_failing: AtomicBool::new(false),
            started_failing: Notify::new(),
        }
    }

    /// Waits for an owner's turn. The semaphores are never closed, so this returns `Some`.
    pub(super) async fn permit(&self, has_key: bool) -> Option<SemaphorePermit<'_>> {
        let permits = if has_key { &self.holders } else { &self.others };
        permits.acquire().await.ok()
    }

    /// Records the result of a release that began during the shutdown.
    pub(super) fn record_in_shutdown(&self, has_failed: bool) {
        let was_failing = self.is_failing.swap(has_failed, SeqCst);
        if has_failed && !was_failing {
            self.started_failing.notify_waiters();
        }
    }

    pub(super) fn is_failing_in_shutdown(&self) -> bool {
        self.is_failing.load(SeqCst)
    }

    pub(super) async fn wait_until_failing_in_shutdown(&self) {
        loop {
            // Create the future before reading the flag, so that no notification is missed.
            let started_failing = self.started_failing.notified();
            if self.is_failing_in_shutdown() {
                return;
            }
            started_failing.await;
        }
    }
}
