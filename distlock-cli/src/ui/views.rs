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
use distlock_core::{Holder, LockManager};
use serde_json::{Value, json};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use crate::{
    args::UiOptions,
    holder_text::format_name,
    json::{holder, millis, unix_millis},
    key_text::shown_key,
    locks::{Lock, MAX_LISTED_HOLDERS},
    text::printable,
    watch::{Row, Subject, View, Watcher, is_match},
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

fn to_json(servers: &str, options: &UiOptions, filter: &str, view: &View) -> String {
    json!({
        "servers": printable(servers),
        "prefix": shown_key(&options.prefix),
        "allow_break": options.allow_break,
        "every_ms": millis(options.every),
        "now_unix_ms": unix_millis(SystemTime::now()),
        "filter": filter,
        "rows": view.rows.iter().map(|row| row_to_json(row, filter)).collect::<Vec<_>>(),
        "matches": view.matches,
        "records": view.records,
        "holders": view.holders,
        "waiters": view.waiters,
        "hand_overs_per_second": view.hand_overs_per_second,
        "longest_wait_ms": view.longest_wait.map(millis),
        "error": view.error.as_deref().map(printable),
    })
    .to_string()
}

/// Converts a row to the JSON of its first holder, with the times of the whole row. A semaphore also gets a
/// summary and the list of its holders.
fn row_to_json(Row { lock, ttl }: &Row, filter: &str) -> Value {
    let mut object = holder_to_json(lock.first());
    object["shown_key"] = shown_key(lock.key()).into();
    object["since_unix_ms"] = lock.oldest().since.and_then(unix_millis).into();
    object["started_unix_ms"] = lock.first().started.and_then(unix_millis).into();
    object["remaining_ms"] = lock.next_to_expire().remaining.map(millis).into();
    object["ttl_ms"] = ttl.map(millis).into();
    if lock.is_semaphore() {
        object["summary"] = lock.format_holders().into();
        object["holder_count"] = lock.holders().len().into();
        object["holders"] = listed_holders(lock, filter).into_iter().map(holder_to_json).collect();
    }
    object
}

/// Returns a semaphore's holders, oldest first, because a stuck holder is among the oldest. Of a large semaphore, this only
/// returns the oldest holders that match the filter.
fn listed_holders<'a>(lock: &'a Lock, filter: &str) -> Vec<&'a Holder> {
    let mut holders: Vec<_> = lock.holders().iter().collect();
    if holders.len() > MAX_LISTED_HOLDERS {
        holders.retain(|holder| is_match(holder, filter));
    }
    holders.sort_by_key(|holder| (holder.since.is_none(), holder.since));
    holders.truncate(MAX_LISTED_HOLDERS);
    holders
}

/// Converts a holder to JSON, with its name as `ls` prints it.
fn holder_to_json(one: &Holder) -> Value {
    let mut object = holder(one);
    object["name"] = format_name(one).into();
    object
}
