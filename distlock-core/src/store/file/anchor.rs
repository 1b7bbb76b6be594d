//! Keeps the lock directory open, to tell what has happened once files are missing at its path.
//!
//! A cleaner of old files leaves the same directory, or one that is provably deleted. After an unmount, a move or a
//! changed link, the directory still exists elsewhere, and other processes may be renewing leases in it.

use std::{
    fs::{self, File, Metadata},
    path::Path,
    time::{Duration, Instant},
};

use super::platform;
use crate::{types::limits::DEFAULT_TTL, util::sync::Mutex};

/// How often a busy store looks whether another process has replaced the directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Anchor(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    directory: Option<File>,
    checked_at: Option<Instant>,
    longest_ttl: Option<Duration>,
}

impl Anchor {
    /// Opens the directory that is at `root` now.
    pub(super) fn set(&self, root: &Path) {
        if let Ok(directory) = File::open(root) {
            self.0.lock().directory = Some(directory);
        }
    }

    /// Returns true at most once per [`CHECK_INTERVAL`].
    pub(super) fn is_check_due(&self) -> bool {
        let mut inner = self.0.lock();
        let is_due = inner.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
        if is_due {
            inner.checked_at = Some(Instant::now());
        }
        is_due
    }

    /// Records the TTL of a request, which stands in for the unknown TTLs of other processes.
    pub(super) fn on_request(&self, ttl: Duration) {
        let mut inner = self.0.lock();
        inner.longest_ttl = inner.longest_ttl.max(Some(ttl));
    }

    /// Returns the directory's metadata if its missing parts may be created again: it is still at `root`, or it was
    /// deleted so long ago that its leases have expired.
    pub(super) fn if_restorable(&self, root: &Path) -> Option<Metadata> {
        let inner = self.0.lock();
        let (known, ttl) =
            (inner.directory.as_ref()?.metadata().ok()?, inner.longest_ttl.unwrap_or(DEFAULT_TTL));
        drop(inner);
        let is_restorable = match platform::deleted_at(&known) {
            Some(time) => time.elapsed().is_ok_and(|elapsed| elapsed > ttl),
            None => fs::metadata(root).is_ok_and(|current| platform::is_same_file(&known, &current)),
        };
        is_restorable.then_some(known)
    }
}
