//! Logs the start and the end of a server's outage.

use std::sync::atomic::Ordering;

use crate::{
    types::error::{StoreError, StoreErrorKind},
    util::sync::AtomicU32,
};

/// Tracks whether a server is down, so that each outage is logged only once.
#[derive(Default)]
pub(crate) struct Outage {
    /// Counts the starts and ends of outages, so it is odd during an outage.
    changes: AtomicU32,
    /// Set for a Redlock node, whose outages the quorum store reports.
    is_silent: bool,
}

/// The state of an [`Outage`] tracker when an operation started.
///
/// An operation that started before an outage ended can time out after it, for example on another runtime.
/// That failure belongs to the old outage, and must not start a new one.
#[derive(Clone, Copy)]
pub(crate) struct OutageEpoch(u32);

impl Outage {
    /// Creates a tracker that never logs, for a server whose outages are reported elsewhere.
    pub(crate) fn silent() -> Self {
        Self { is_silent: true, ..Self::default() }
    }

    /// Returns the current epoch. Call this before an operation starts.
    pub(crate) fn epoch(&self) -> OutageEpoch {
        OutageEpoch(self.changes.load(Ordering::Relaxed))
    }

    /// Called when a connection attempt fails.
    pub(crate) fn no_connection(&self, started: OutageEpoch, server: &str, error: &StoreError) {
        if error.is_transient() {
            self.begin(started, server, error);
        }
    }

    /// Called when a command fails.
    ///
    /// A broken connection alone is not an outage: servers and proxies close idle connections, and the
    /// command is retried over a new one.
    pub(crate) fn command_failed(&self, started: OutageEpoch, server: &str, error: &StoreError) {
        if matches!(error.kind(), StoreErrorKind::TimedOut | StoreErrorKind::ReadOnly) {
            self.begin(started, server, error);
        }
    }

    /// Called when a command gets a reply.
    pub(crate) fn command_succeeded(&self, server: &str) {
        let now = self.epoch();
        if now.is_outage() && self.advance_from(now) {
            event!(info, server, "lock server is available again");
        }
    }

    fn begin(&self, started: OutageEpoch, server: &str, error: &StoreError) {
        if !self.is_silent && !started.is_outage() && self.advance_from(started) {
            event!(warn, server, ?error, "lock server is unavailable");
        }
    }

    /// Starts the next epoch. Returns `false` if `epoch` has already ended.
    fn advance_from(&self, OutageEpoch(epoch): OutageEpoch) -> bool {
        let next = epoch.wrapping_add(1);
        self.changes.compare_exchange(epoch, next, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

impl OutageEpoch {
    fn is_outage(self) -> bool {
        self.0 % 2 == 1
    }
}
