//! Finds the scheduled jobs, and decides what state each one is in.

use std::collections::BTreeSet;

use distlock_core::{
    __private::{parse_schedule_key, schedule_key},
    Holder, JobStatus, LockError, LockManager,
};
use futures_util::{StreamExt, TryStreamExt, stream};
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
    /// The job's key is held.
    Running,
    /// A run is due, but is not running.
    Late,
    /// No instance has stored the progress for a long time, and none is in a turn.
    NoInstance,
}

impl State {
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

impl Job {
    /// Reads the jobs with these keys, in order, and omits any key that is no job.
    pub(crate) async fn read_all(
        manager: &LockManager,
        keys: &BTreeSet<String>,
    ) -> Result<Vec<Self>, LockError> {
        let reads = stream::iter(keys).map(|key| Self::read(manager, key)).buffered(MAX_CONCURRENT_READS);
        reads.try_filter_map(async |job| Ok(job)).try_collect().await
    }

    async fn read(manager: &LockManager, key: &str) -> Result<Option<Self>, LockError> {
        let holder_of = async |key: &str| Ok(manager.inspect(key).await?.filter(|holder| !is_done(holder)));
        let Some(status) = manager.job_status(key).await? else { return Ok(None) };
        let holder = holder_of(key).await?;
        let age_of = |time: &ZonedDateTime| Timestamp::now().duration_since(time.timestamp());
        let state = if holder.is_some() {
            State::Running
        } else if age_of(&status.last_seen) > ABANDONED_AFTER
            // A turn outlasts the job's key, by up to a TTL if the run has crashed or blocks its thread.
            && holder_of(&schedule_key(key)).await?.is_none()
        {
            State::NoInstance
        } else if age_of(&status.due) > LATE_AFTER {
            State::Late
        } else {
            State::Idle
        };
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
