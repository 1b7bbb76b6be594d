//! Scans the locks repeatedly, and builds the views for `top` and `ui`.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasher, RandomState},
    mem,
    pin::pin,
    time::Duration,
};

use distlock_core::{Holder, LockManager};
use futures_util::TryStreamExt;
use tokio::time::Instant;

use crate::{
    failure::Failure,
    holder_text::format_name,
    jobs::records::completed_work,
    key_text::shown_key,
    locks::{Lock, Scanner, pause_after_reading},
};

/// The maximum number of rows in a view. The totals still include every holder.
pub(crate) const MAX_ROWS: usize = 1_000;
/// The maximum number of keys that are tracked between scans, to bound memory use. The totals still include
/// every holder.
const MAX_TRACKED_KEYS: usize = 50_000;
/// The sliding window for the hand-over rate.
const RATE_WINDOW: Duration = Duration::from_secs(5);
/// How many locks a scan buffers at a time.
const BATCH_SIZE: usize = 2 * MAX_ROWS;
/// After reading the completion records or the jobs, a watcher pauses for this many times as long as that took.
pub(crate) const PAUSE_FACTOR: u32 = 4;

/// What a view shows. Completion records have their own view, because there may be so many that reading them
/// would delay the locks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Subject {
    #[default]
    Locks,
    Records,
}

/// A snapshot of the held locks or of the completion records.
#[derive(Debug, Clone, Default)]
pub(crate) struct View {
    pub(crate) subject: Subject,
    /// Up to [`MAX_ROWS`] rows that match the filter: the locks with the most waiters, or the newest records.
    pub(crate) rows: Vec<Row>,
    /// The total number of locks or records that match the filter.
    pub(crate) matches: usize,
    /// The number of completion records, in a view of the records.
    pub(crate) records: usize,
    /// The number of holders, in a view of the locks. Each reader and each held permit counts.
    pub(crate) holders: usize,
    pub(crate) waiters: u64,
    /// The rate of observed holder changes. Several hand-overs of a key between two scans count as one, and
    /// only the [`MAX_TRACKED_KEYS`] tracked keys are included.
    pub(crate) hand_overs_per_second: f64,
    /// The longest wait among the current waiters. The store does not report how long a holder has waited.
    pub(crate) longest_wait: Option<Duration>,
    /// The error, if the scan failed.
    pub(crate) error: Option<String>,
}

/// A lock or a completion record in a view.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    pub(crate) lock: Lock,
    /// The longest remaining time observed for the lease that expires first, which approximates its TTL.
    pub(crate) ttl: Option<Duration>,
}

impl Row {
    /// Returns the remaining fraction of the lease, from 0 to 1.
    pub(crate) fn fraction_left(&self) -> f64 {
        match (self.lock.next_to_expire().remaining, self.ttl) {
            (Some(left), Some(ttl)) if !ttl.is_zero() => (left.as_secs_f64() / ttl.as_secs_f64()).min(1.0),
            _ => 1.0,
        }
    }
}

/// The state that is kept between scans.
#[derive(Default)]
pub(crate) struct Watcher {
    subject: Subject,
    scanner: Scanner,
    /// How long the last scan took.
    scan_time: Duration,
    /// The pause that the large semaphores of the last scan call for.
    semaphore_pause: Duration,
    /// The tracked keys, by hash.
    keys: HashMap<u64, TrackedKey>,
    hasher: RandomState,
    /// The number of scans so far.
    scan_number: u64,
    /// The hand-overs that recent scans observed, oldest first.
    changes: VecDeque<Changes>,
    started: Option<Instant>,
}

/// The last observed state of a key.
#[derive(Clone, Copy)]
struct TrackedKey {
    /// The scan that last returned the key.
    scan: u64,
    /// The hash of the holder's ID.
    holder: u64,
    ttl: Option<Duration>,
}

/// The hand-overs that one scan observed.
struct Changes {
    at: Instant,
    hand_overs: usize,
}

/// A scan in progress.
struct Scan<'a> {
    changes: Changes,
    /// The totals, without rows.
    counts: View,
    filtered: Vec<Filtered<'a>>,
}

/// The rows in which the key or a label contains `filter`, ignoring case.
struct Filtered<'a> {
    filter: &'a str,
    rows: Vec<Row>,
    matches: usize,
}

impl Watcher {
    pub(crate) fn new(subject: Subject) -> Self {
        Self { subject, ..Self::default() }
    }

    /// Lists the locks or records with the prefix, and returns one view per filter. The filters must be
    /// lowercase.
    pub(crate) async fn scan(
        &mut self,
        manager: &LockManager,
        prefix: &str,
        filters: &[String],
    ) -> Vec<View> {
        let started = Instant::now();
        let mut scan = self.begin(filters, started);
        let scanned = match self.subject {
            Subject::Locks => self.scan_locks(&mut scan, manager, prefix).await,
            Subject::Records => scan.add_records(manager, prefix).await,
        };
        if let Err(failure) = scanned {
            self.scan_time = Duration::ZERO;
            let failed = View { subject: self.subject, error: Some(failure.message), ..View::default() };
            return vec![failed; filters.len()];
        }
        self.scan_time = started.elapsed();
        self.finish(scan)
    }

    /// Returns how long to pause before the next scan, in addition to the polling interval. Reading every
    /// completion record or thousands of permits without a pause would keep the server busy.
    pub(crate) fn extra_pause(&self) -> Duration {
        match self.subject {
            Subject::Locks => self.semaphore_pause,
            Subject::Records => self.scan_time * PAUSE_FACTOR,
        }
    }

    async fn scan_locks(
        &mut self,
        scan: &mut Scan<'_>,
        manager: &LockManager,
        prefix: &str,
    ) -> Result<(), Failure> {
        let mut scanner = mem::take(&mut self.scanner);
        let add = |locks: Vec<Lock>| {
            for lock in locks {
                self.add_lock(scan, lock);
            }
            Ok(())
        };
        scanner.scan(manager, prefix, BATCH_SIZE, add).await?;
        self.scanner = scanner;
        Ok(())
    }

    fn begin<'a>(&mut self, filters: &'a [String], now: Instant) -> Scan<'a> {
        self.scan_number += 1;
        self.semaphore_pause = Duration::ZERO;
        let changes = Changes { at: now, hand_overs: 0 };
        let filtered = filters.iter().map(|filter| Filtered { filter, rows: Vec::new(), matches: 0 });
        Scan {
            changes,
            counts: View { subject: self.subject, ..View::default() },
            filtered: filtered.collect(),
        }
    }

    fn add_lock(&mut self, scan: &mut Scan<'_>, lock: Lock) {
        let (mut is_new, mut ttl) = (false, None);
        let next_to_expire = lock.next_to_expire().permit;
        self.semaphore_pause += pause_after_reading(lock.holders().len());
        for holder in lock.holders() {
            let Some(tracked) = self.add_holder(scan, holder) else { continue };
            is_new = true;
            if holder.permit == next_to_expire {
                ttl = tracked.ttl;
            }
        }
        if is_new {
            scan.add_row(&Row { lock, ttl });
        }
    }

    /// Adds a holder to the totals, and compares it with the previous scan to detect a hand-over. Returns `None`
    /// if this scan has already counted the holder.
    fn add_holder(&mut self, scan: &mut Scan<'_>, holder: &Holder) -> Option<TrackedKey> {
        let key = self.hasher.hash_one((&holder.key, holder.permit));
        let id = self.hasher.hash_one(holder.id());
        let before = self.keys.get(&key);
        if before.is_some_and(|before| before.scan == self.scan_number) {
            // A scan can return a key twice.
            return None;
        }
        let is_tracked = before.is_some() || self.keys.len() < MAX_TRACKED_KEYS;
        let same = before.filter(|before| before.holder == id);
        if before.is_some() && same.is_none() {
            scan.changes.hand_overs += 1;
        }
        let ttl = holder.remaining.max(same.and_then(|same| same.ttl));
        let tracked = TrackedKey { scan: self.scan_number, holder: id, ttl };
        if is_tracked {
            self.keys.insert(key, tracked);
        }
        scan.counts.holders +=
            holder.readers.and_then(|count| usize::try_from(count).ok()).unwrap_or(1).max(1);
        scan.counts.waiters += holder.waiters.unwrap_or_default();
        scan.counts.longest_wait = scan.counts.longest_wait.max(holder.longest_wait);
        Some(tracked)
    }

    /// Stops tracking the keys that the scan did not return, and builds the views.
    fn finish(&mut self, scan: Scan<'_>) -> Vec<View> {
        let scan_number = self.scan_number;
        self.keys.retain(|_, seen| seen.scan == scan_number);
        let mut counts = scan.counts;
        counts.hand_overs_per_second = self.rate(scan.changes);
        let views = scan.filtered.into_iter().map(|mut filtered| {
            filtered.sort_and_truncate();
            View { rows: filtered.rows, matches: filtered.matches, ..counts.clone() }
        });
        views.collect()
    }

    /// Records the changes of a scan, and returns the hand-overs per second over the window.
    fn rate(&mut self, changes: Changes) -> f64 {
        let now = changes.at;
        let started = *self.started.get_or_insert(now);
        self.changes.push_back(changes);
        while self.changes.front().is_some_and(|changes| now.duration_since(changes.at) > RATE_WINDOW) {
            self.changes.pop_front();
        }
        let window = now.duration_since(started).clamp(Duration::from_secs(1), RATE_WINDOW);
        let counted: usize = self.changes.iter().map(|changes| changes.hand_overs).sum();
        f64::from(u32::try_from(counted).unwrap_or(u32::MAX)) / window.as_secs_f64()
    }
}

impl Scan<'_> {
    async fn add_records(&mut self, manager: &LockManager, prefix: &str) -> Result<(), Failure> {
        let mut records = pin!(completed_work(manager, prefix));
        while let Some(record) = records.try_next().await? {
            self.counts.records += 1;
            self.add_row(&Row { lock: Lock::new(record), ttl: None });
        }
        Ok(())
    }

    fn add_row(&mut self, row: &Row) {
        for filtered in &mut self.filtered {
            filtered.add(row);
        }
    }
}

/// Returns `true` if the key or its holder's label contains `filter`, which must be lowercase. The key matches both
/// as it is and with its escapes.
pub(crate) fn is_match(key: &str, holder: Option<&Holder>, filter: &str) -> bool {
    let name = || holder.map(format_name).unwrap_or_default();
    let contains = |key: &str| format!("{key} {}", name()).to_lowercase().contains(filter);
    filter.is_empty() || contains(key) || contains(&shown_key(key))
}

impl Filtered<'_> {
    fn add(&mut self, row: &Row) {
        if !row.lock.holders().iter().any(|holder| is_match(&holder.key, Some(holder), self.filter)) {
            return;
        }
        self.matches += 1;
        self.rows.push(row.clone());
        if self.rows.len() >= 2 * MAX_ROWS {
            self.sort_and_truncate();
        }
    }

    /// Sorts the rows and keeps the first [`MAX_ROWS`].
    fn sort_and_truncate(&mut self) {
        self.rows.sort_by(|a, b| {
            let (a, b) = (a.lock.first(), b.lock.first());
            (b.waiters.unwrap_or_default(), b.started, &a.key).cmp(&(
                a.waiters.unwrap_or_default(),
                a.started,
                &b.key,
            ))
        });
        self.rows.truncate(MAX_ROWS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn held(key: &str, owner: &str, left: u64, waiters: u64) -> Holder {
        let holder = Holder::stored(key, owner.as_bytes());
        holder.with_remaining(Some(Duration::from_secs(left))).with_waiters(Some(waiters))
    }

    impl Watcher {
        fn observe(&mut self, holders: Vec<Holder>, now: Instant) -> View {
            self.observe_with_filter("", holders, now)
        }

        fn observe_with_filter(&mut self, filter: &str, holders: Vec<Holder>, now: Instant) -> View {
            let filters = [filter.to_owned()];
            let mut scan = self.begin(&filters, now);
            // One batch per holder, as if the same key came up in two batches.
            for holder in holders {
                self.add_lock(&mut scan, Lock::new(holder));
            }
            self.finish(scan).remove(0)
        }
    }

    #[test]
    fn holders_and_waiters_are_counted_and_sorted() {
        let holders = vec![held("a", "1", 9, 0), held("b", "2", 9, 3), held("a", "1", 9, 0)];
        let view = Watcher::default().observe(holders, Instant::now());
        assert_eq!((view.holders, view.waiters), (2, 3));
        assert_eq!(view.rows[0].lock.key(), "b");
    }

    #[test]
    fn only_a_large_semaphore_delays_the_next_scan() {
        let mut watcher = Watcher::default();
        for (permits, pause) in [(64, Duration::ZERO), (5_064, S), (5, Duration::ZERO)] {
            let holders = (0..permits).map(|permit| held("a", "1", 9, 0).with_permit(permit));
            let mut scan = watcher.begin(&[], Instant::now());
            watcher.add_lock(&mut scan, Lock::group(holders).remove(0));
            assert_eq!(watcher.extra_pause(), pause);
        }
    }

    #[test]
    fn a_key_that_changes_hands_is_counted() {
        let (mut watcher, start) = (Watcher::default(), Instant::now());
        assert!(watcher.observe(vec![held("a", "1", 9, 1)], start).hand_overs_per_second.abs() < 0.01);
        let view = watcher.observe(vec![held("a", "2", 9, 1)], start + S);
        assert!((view.hand_overs_per_second - 1.0).abs() < 0.01, "{view:?}");
        let view = watcher.observe(vec![held("a", "2", 9, 1)], start + 7 * S);
        assert!(view.hand_overs_per_second.abs() < 0.01, "{view:?}");
    }

    #[test]
    fn the_longest_wait_is_that_of_a_first_waiter() {
        let (mut watcher, start) = (Watcher::default(), Instant::now());
        assert_eq!(watcher.observe(vec![held("a", "1", 9, 0)], start).longest_wait, None);
        let waited = |key, wait| held(key, "1", 9, 1).with_longest_wait(Some(wait));
        let view = watcher.observe(vec![waited("a", S), waited("b", 3 * S), waited("c", 2 * S)], start + S);
        assert_eq!(view.longest_wait, Some(3 * S));
    }

    #[test]
    fn the_part_of_a_lease_that_is_left_is_that_of_the_longest_seen() {
        let (mut watcher, start) = (Watcher::default(), Instant::now());
        watcher.observe(vec![held("a", "1", 10, 0)], start);
        let view = watcher.observe(vec![held("a", "1", 5, 0)], start + 5 * S);
        assert!((view.rows[0].fraction_left() - 0.5).abs() < 0.01, "{view:?}");
    }

    #[test]
    fn a_view_of_many_keys_counts_all_and_keeps_some() {
        let (mut watcher, start) = (Watcher::default(), Instant::now());
        let holders = |owner: &'static str, from: usize| {
            (from..MAX_TRACKED_KEYS + 100)
                .map(move |key| held(&format!("{key:06}"), owner, 9, key as u64 / 50_000))
        };
        let view = watcher.observe(holders("1", 0).collect(), start);
        assert_eq!((view.holders, view.rows.len(), view.waiters), (MAX_TRACKED_KEYS + 100, MAX_ROWS, 100));
        assert_eq!((view.rows[0].lock.key(), view.rows[100].lock.key()), ("050000", "000000"));
        assert_eq!(watcher.keys.len(), MAX_TRACKED_KEYS);
        // The filter finds a holder that is not among the rows of the unfiltered view.
        let view = watcher.observe_with_filter("049999", holders("1", 0).collect(), start);
        assert_eq!((view.holders, view.matches, view.rows.len()), (MAX_TRACKED_KEYS + 100, 1, 1));
        // The remaining keys become tracked once the removed keys have made room.
        for seconds in 1..=2 {
            assert_eq!(watcher.observe(holders("1", 50_000).collect(), start + seconds * S).holders, 100);
        }
        let view = watcher.observe(holders("2", 50_000).collect(), start + 4 * S);
        assert!((view.hand_overs_per_second - 25.0).abs() < 0.01, "{}", view.hand_overs_per_second);
    }
}
