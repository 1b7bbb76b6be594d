//! Scans the store for the open pages, and keeps the latest view for each of their filters.
//!
//! A request never waits for a scan. A page can therefore tell a slow scan from a silent connection, and open tabs do
//! not occupy the six connections that a browser allows to one server.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use axum::body::Bytes;
use distlock_core::LockManager;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::holders::to_json;
use crate::{
    args::UiOptions,
    watch::{Subject, Watcher},
};

/// How long a filter is scanned for after its last request. This exceeds the request timeout in `page.js`, so that a
/// page on a slow connection still finds its view.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest pause after a failed scan. With a long `--every`, the error would otherwise outlast the outage.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The views of one subject.
pub(super) struct Views {
    subject: Subject,
    by_filter: Mutex<HashMap<String, Entry>>,
    /// Ends the pause between two scans.
    scan_requested: Notify,
}

struct Entry {
    requested: Instant,
    latest: Option<Snapshot>,
}

/// A view as JSON, and the time at which its scan finished.
#[derive(Clone)]
pub(super) struct Snapshot {
    pub(super) json: Bytes,
    pub(super) scanned: Instant,
}

impl Views {
    pub(super) fn new(subject: Subject) -> Self {
        Self { subject, by_filter: Mutex::default(), scan_requested: Notify::new() }
    }

    /// Returns the latest view for `filter`, or `None` until the first scan for that filter has finished.
    pub(super) fn latest(&self, filter: &str) -> Option<Snapshot> {
        let mut entries = self.entries();
        let entry = entries.entry(filter.to_lowercase()).or_insert_with(|| {
            // A new page or filter does not have to wait for the end of the pause.
            self.request_scan();
            Entry { requested: Instant::now(), latest: None }
        });
        entry.requested = Instant::now();
        entry.latest.clone()
    }

    /// Starts a scan now, or as soon as the current scan has finished.
    pub(super) fn request_scan(&self) {
        self.scan_requested.notify_one();
    }

    /// Polls the locks or records forever, skipping the scan while no page is open.
    pub(super) async fn watch(&self, manager: &LockManager, servers: &str, options: &UiOptions) {
        let mut watcher = Watcher::new(self.subject);
        loop {
            let filters: Vec<_> = self.entries().keys().cloned().collect();
            let mut has_failed = false;
            if !filters.is_empty() {
                let seen = watcher.scan(manager, &options.prefix, &filters).await;
                has_failed = seen.iter().any(|view| view.error.is_some());
                for (filter, view) in filters.iter().zip(&seen) {
                    let json = to_json(servers, options, filter, view).into();
                    if let Some(entry) = self.entries().get_mut(filter) {
                        entry.latest = Some(Snapshot { json, scanned: Instant::now() });
                    }
                }
            }
            let pause = if has_failed { options.every.min(RETRY_DELAY) } else { options.every };
            let _ = timeout(pause + watcher.extra_pause(), self.scan_requested.notified()).await;
        }
    }

    /// Returns the entries that a page has requested recently, and removes the others.
    fn entries(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
        let mut entries = self.by_filter.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|_, entry| entry.requested.elapsed() < IDLE_TIMEOUT);
        entries
    }
}
