//! The view of the scheduled jobs.

use std::{collections::BTreeSet, time::Duration};

use distlock_core::{LockError, LockManager};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::views::Source;
use crate::{
    failure::Failure,
    holder_text::format_name,
    jobs::job::{Job, Listing, State, find_keys, is_outage},
    key_text::shown_key,
    text::printable,
    watch::{MAX_ROWS, PAUSE_FACTOR, is_match},
};

/// How long the keys of a scan are used. A scan covers every key of the store, and new jobs are rare.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);

/// Reads the known jobs at each refresh, and only looks for new ones now and then.
#[derive(Default)]
pub(super) struct JobWatcher {
    keys: BTreeSet<String>,
    /// When the latest scan ended.
    scanned: Option<Instant>,
    scan_error: Option<String>,
    /// How long the latest refresh took, without its scan.
    read_time: Duration,
}

impl JobWatcher {
    /// Returns the jobs, and the message of an error that may have hidden another one.
    async fn read(
        &mut self,
        manager: &LockManager,
        prefix: &str,
    ) -> Result<(Vec<Job>, Option<String>), LockError> {
        self.read_time = Duration::ZERO;
        let must_scan = self.scanned.is_none_or(|scanned| scanned.elapsed() >= SCAN_INTERVAL);
        if must_scan {
            self.scan_error = match find_keys(manager, prefix, &mut self.keys).await {
                Err(error) if is_outage(&error) || self.keys.is_empty() => return Err(error),
                // A damaged record fails the scan at its end.
                scanned => scanned.err().map(message),
            };
            self.scanned = Some(Instant::now());
        }
        let started = Instant::now();
        let Listing { jobs, error } = Listing::read(manager, &self.keys).await?;
        self.read_time = started.elapsed();
        // Between scans, a job whose progress was lost stays known, because its instances soon store it again.
        if must_scan && error.is_none() {
            self.keys = jobs.iter().map(|job| job.key.clone()).collect();
        }
        Ok((jobs, error.map(message).or_else(|| self.scan_error.clone())))
    }
}

fn message(error: LockError) -> String {
    Failure::from(error).message
}

impl Source for JobWatcher {
    async fn views(
        &mut self,
        manager: &LockManager,
        prefix: &str,
        filters: &[String],
    ) -> Result<Vec<Value>, String> {
        let (mut jobs, error) = self.read(manager, prefix).await.map_err(message)?;
        jobs.sort_by_key(|job| !job.state.needs_attention());
        Ok(filters.iter().map(|filter| to_json(&jobs, filter, error.as_deref())).collect())
    }

    fn pause(&self) -> Duration {
        self.read_time * PAUSE_FACTOR
    }
}

fn to_json(jobs: &[Job], filter: &str, error: Option<&str>) -> Value {
    let matches: Vec<_> = jobs.iter().filter(|job| is_match(&job.key, job.holder.as_ref(), filter)).collect();
    let count = |state| jobs.iter().filter(|job| job.state == state).count();
    json!({
        "rows": matches.iter().take(MAX_ROWS).copied().map(row_to_json).collect::<Vec<_>>(),
        "matches": matches.len(),
        "incomplete": error.map(printable),
        "jobs": jobs.len(),
        "late": count(State::Late),
        "without_instance": count(State::NoInstance),
    })
}

/// Converts a job to JSON, with the texts that `distlock jobs` prints.
fn row_to_json(job: &Job) -> Value {
    let times = job
        .times()
        .map(|time| time.map(|(time, text)| json!({ "text": text, "unix_ms": time.as_millisecond() })));
    let mut object = job.to_json();
    object["kind"] = "job".into();
    object["shown_key"] = shown_key(&job.key).into();
    object["name"] = job.holder.as_ref().map(format_name).unwrap_or_default().into();
    object["needs_attention"] = job.state.needs_attention().into();
    object["times"] = json!(times);
    object
}
