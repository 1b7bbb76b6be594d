//! Finds the scheduled jobs, and decides what state each one is in.

use std::collections::BTreeSet;

use distlock_core::{
    __private::{parse_schedule_key, schedule_key},
    Holder, JobStatus, LockError, LockManager,
};
use futures_util::{StreamExt, stream};
use jiff::{SignedDuration, Timestamp, ZonedDateTime};
use serde_json::{Value, json};

use crate::{holder_text::is_done, json};

/// How many keys are read concurrently.
pub(super) const MAX_CONCURRENT_READS: usize = 64;

/// A job is late after this long. A punctual run takes a moment to start, and this host's clock may be ahead.
const LATE_AFTER: SignedDuration = SignedDuration::from_secs(5);

/// An idle job's progress is stored at least every ten minutes, and an instance's crash can delay that by a TTL.
const ABANDONED_AFTER: SignedDuration = SignedDuration::from_mins(12);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Idle,
    /// The job's key is held, or an instance is about to start or to record a run.
    Running,
    /// A run is due, but is not running.
    Late,
    /// No instance has stored the progress for a long time.
    NoInstance,
}

impl State {
    fn between_runs(status: &JobStatus) -> Self {
        let age_of = |time: &ZonedDateTime| Timestamp::now().duration_since(time.timestamp());
        if age_of(&status.last_seen) > ABANDONED_AFTER {
            Self::NoInstance
        } else if age_of(&status.due) > LATE_AFTER {
            Self::Late
        } else {
            Self::Idle
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Running => "running",
            Self::Late => "late",
            Self::NoInstance => "no instance",
        }
    }

    pub(crate) fn needs_attention(self) -> bool {
        matches!(self, Self::Late | Self::NoInstance)
    }
}

pub(crate) struct Job {
    pub(crate) key: String,
    pub(crate) state: State,
    pub(crate) status: JobStatus,
    /// The holder of the job's own key.
    pub(crate) holder: Option<Holder>,
}

/// The jobs that could be read.
pub(crate) struct Listing {
    pub(crate) jobs: Vec<Job>,
    /// Why another job could not be read, for example because the ACL denies its key.
    pub(crate) error: Option<LockError>,
}

impl Listing {
    /// Reads the jobs with these keys, in order, and omits any key that is no job. Fails in an outage, and if the errors have
    /// left no job.
    pub(crate) async fn read(manager: &LockManager, keys: &BTreeSet<String>) -> Result<Self, LockError> {
        let mut reads = stream::iter(keys).map(|key| Job::read(manager, key)).buffered(MAX_CONCURRENT_READS);
        let (mut jobs, mut first_error) = (Vec::new(), None);
        while let Some(read) = reads.next().await {
            match read {
                Ok(job) => jobs.extend(job),
                Err(error) if is_outage(&error) => return Err(error),
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        match first_error {
            Some(error) if jobs.is_empty() => Err(error),
            error => Ok(Self { jobs, error }),
        }
    }
}

impl Job {
    async fn read(manager: &LockManager, key: &str) -> Result<Option<Self>, LockError> {
        let holder_of = async |key: &str| Ok(manager.inspect(key).await?.filter(|holder| !is_done(holder)));
        let Some(mut status) = status_of(manager, key).await? else { return Ok(None) };
        let holder = holder_of(key).await?;
        let mut state = if holder.is_some() { State::Running } else { State::between_runs(&status) };
        if state.needs_attention() {
            // A run may have just ended. Its turn outlasts the job's key, and only ends when the new progress is stored. So
            // this reads the turn first.
            let is_in_turn = holder_of(&schedule_key(key)).await?.is_some();
            status = status_of(manager, key).await?.unwrap_or(status);
            state = if is_in_turn { State::Running } else { State::between_runs(&status) };
        }
        Ok(Some(Self { key: key.to_owned(), state, status, holder }))
    }

    /// Returns the times of the latest finished run, the due run and the last sign of an instance, each with its text.
    pub(crate) fn times(&self) -> [Option<(Timestamp, String)>; 3] {
        let JobStatus { finished, due, last_seen, .. } = &self.status;
        let text = |time: &ZonedDateTime, format| (time.timestamp(), time.strftime(format).to_string());
        let of_run = |time: &ZonedDateTime| {
            text(time, if time.second() == 0 { "%b %d %H:%M %Z" } else { "%b %d %H:%M:%S %Z" })
        };
        // `last_seen` lags by minutes, and without its zone even the longest times fit into 80 columns.
        [finished.as_ref().map(of_run), Some(of_run(due)), Some(text(last_seen, "%b %d %H:%M"))]
    }

    pub(crate) fn to_json(&self) -> Value {
        let JobStatus { finished, due, last_seen, .. } = &self.status;
        let millis = |time: &ZonedDateTime| time.timestamp().as_millisecond();
        json!({
            "key": self.key,
            "state": self.state.name(),
            "finished": finished.as_ref().map(ToString::to_string),
            "finished_unix_ms": finished.as_ref().map(millis),
            "due": due.to_string(),
            "due_unix_ms": millis(due),
            "last_seen": last_seen.to_string(),
            "last_seen_unix_ms": millis(last_seen),
            "holder": self.holder.as_ref().map(json::holder),
        })
    }
}

/// Reads the status of a key that a listing has found, and that may be no job's.
pub(super) async fn status_of(manager: &LockManager, key: &str) -> Result<Option<JobStatus>, LockError> {
    match manager.job_status(key).await {
        // Without a namespace, a listing includes the keys of all namespaces, which can be too long.
        Err(LockError::InvalidKey { .. }) => Ok(None),
        status => status,
    }
}

/// Returns `true` if the error concerns the whole store, and not one key.
pub(crate) fn is_outage(error: &LockError) -> bool {
    matches!(error, LockError::Store { source, .. } if source.is_transient())
}

/// Adds the keys with the prefix that may be jobs to `keys`. This scans the whole store.
pub(crate) async fn find_keys(
    manager: &LockManager,
    prefix: &str,
    keys: &mut BTreeSet<String>,
) -> Result<(), LockError> {
    let mut found = manager.list_schedule_keys(prefix);
    while let Some(holder) = found.next().await {
        keys.extend(
            parse_schedule_key(&holder?.key).filter(|job| job.starts_with(prefix)).map(str::to_owned),
        );
    }
    Ok(())
}
