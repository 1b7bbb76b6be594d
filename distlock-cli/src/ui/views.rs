//! Scans the store for the open pages, and keeps the latest view for each of their filters.
//!
//! A request never waits for a scan. A page can therefore tell a slow scan from a silent connection, and open tabs do
//! not occupy the six connections that a browser allows to one server.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use axum::body::Bytes;
use distlock_core::LockManager;
use serde_json::{Value, json};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use crate::{
    args::UiOptions,
    json::{millis, unix_millis},
    key_text::shown_key,
    text::printable,
};

/// How long a filter is scanned for after its last request. This exceeds the request timeout in `page.js`, so that a
/// page on a slow connection still finds its view.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest pause after a failed scan. With a long `--every`, the error would otherwise outlast the outage.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Reads one subject from the store: the locks, the completion records or the scheduled jobs.
pub(super) trait Source {
    /// Returns one view for each filter, or the message of an error. The filters must be lowercase.
    async fn views(
        &mut self,
        manager: &LockManager,
        prefix: &str,
        filters: &[String],
    ) -> Result<Vec<Value>, String>;

    /// Returns how long to pause before the next call of `views`, in addition to the polling interval.
    fn pause(&self) -> Duration;
}

/// The views of one subject.
#[derive(Default)]
pub(super) struct Views {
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

    /// Polls the source forever, skipping the scan while no page is open.
    pub(super) async fn watch(
        &self,
        mut source: impl Source,
        manager: &LockManager,
        servers: &str,
        options: &UiOptions,
    ) {
        loop {
            let filters: Vec<_> = self.entries().keys().cloned().collect();
            let mut has_failed = false;
            if !filters.is_empty() {
                let seen = source.views(manager, &options.prefix, &filters).await;
                has_failed = seen.is_err();
                let seen =
                    seen.unwrap_or_else(|error| vec![json!({ "error": printable(&error) }); filters.len()]);
                for (filter, view) in filters.iter().zip(seen) {
                    let json = complete(view, servers, options, filter).into();
                    if let Some(entry) = self.entries().get_mut(filter) {
                        entry.latest = Some(Snapshot { json, scanned: Instant::now() });
                    }
                }
            }
            let pause = if has_failed { options.every.min(RETRY_DELAY) } else { options.every };
            let _ = timeout(pause + source.pause(), self.scan_requested.notified()).await;
        }
    }

    /// Returns the entries that a page has requested recently, and removes the others.
    fn entries(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
        let mut entries = self.by_filter.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|_, entry| entry.requested.elapsed() < IDLE_TIMEOUT);
        entries
    }
}

/// Adds the fields that the views of all subjects have.
fn complete(mut view: Value, servers: &str, options: &UiOptions, filter: &str) -> String {
    view["servers"] = printable(servers).into();
    view["prefix"] = shown_key(&options.prefix).into();
    view["allow_break"] = options.allow_break.into();
    view["every_ms"] = millis(options.every).into();
    view["now_unix_ms"] = unix_millis(SystemTime::now()).into();
    view["filter"] = filter.into();
    view.to_string()
}
