//! Tells a scheduled job's records from other completion records.
//!
//! A job stores its progress as a completion record, and each of its runs leaves one. A user's key can look like either, so
//! only the job's status decides.

use std::collections::{BTreeSet, HashMap};

use distlock_core::{
    __private::{parse_run_key, parse_schedule_key},
    Holder, LockError, LockManager,
};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use jiff::{SignedDuration, Timestamp};

use super::job::{MAX_CONCURRENT_READS, status_of};
use crate::{holder_text::is_done, key_text::shown_key};

/// A run starts at most a year late, and its record lasts for at most a year. An older "time" is a user's own number, as in
/// `invoices:42` beside the job `invoices`.
const MAX_RUN_AGE: SignedDuration = SignedDuration::from_hours(2 * 366 * 24);

/// Lists the completion records with the prefix, without the progress of scheduled jobs.
pub(crate) fn completed_work(
    manager: &LockManager,
    prefix: &str,
) -> impl Stream<Item = Result<Holder, LockError>> {
    let holders =
        stream::unfold(manager.list(prefix), async |mut holders| Some((holders.next().await?, holders)));
    let checks = holders.map(async move |holder| {
        let holder = holder?;
        let is_work = is_done(&holder) && job_with_progress_at(manager, &holder.key).await?.is_none();
        Ok(is_work.then_some(holder))
    });
    checks.buffered(MAX_CONCURRENT_READS).try_filter_map(async |record| Ok(record))
}

/// Returns the job whose progress is the completion record of `key`.
pub(crate) async fn job_with_progress_at<'a>(
    manager: &LockManager,
    key: &'a str,
) -> Result<Option<&'a str>, LockError> {
    let Some(job) = parse_schedule_key(key) else { return Ok(None) };
    Ok(status_of(manager, job).await?.map(|_| job))
}

/// The latest finished run of some jobs. No run up to that one starts again, even without its record.
pub(crate) struct FinishedRuns(HashMap<String, Timestamp>);

impl FinishedRuns {
    /// Reads the jobs whose runs these keys may be.
    pub(crate) async fn read(
        manager: &LockManager,
        keys: impl IntoIterator<Item = &str>,
    ) -> Result<Self, LockError> {
        let jobs: BTreeSet<_> = keys.into_iter().filter_map(|key| Some(recent_run(key)?.0)).collect();
        let reads = stream::iter(jobs).map(async |job| {
            let finished = status_of(manager, job).await?.and_then(|status| status.finished);
            Ok(finished.map(|time| (job.to_owned(), time.timestamp())))
        });
        reads.buffered(MAX_CONCURRENT_READS).try_filter_map(async |job| Ok(job)).try_collect().await.map(Self)
    }

    /// Describes the effect of removing the key's record, if the key is that of a run which its job will not start again.
    ///
    /// The text names the job, because other code may use the same key with `once`, and would run again.
    pub(crate) fn describe_removal(&self, key: &str) -> Option<String> {
        let (job, due) = recent_run(key)?;
        (due <= *self.0.get(job)?).then(|| {
            format!(
                "repeats nothing in the scheduled job `{}`, which has moved past that time",
                shown_key(job)
            )
        })
    }
}

fn recent_run(key: &str) -> Option<(&str, Timestamp)> {
    parse_run_key(key).filter(|(_, due)| Timestamp::now().duration_since(*due) < MAX_RUN_AGE)
}
