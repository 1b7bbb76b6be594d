//! [`LockManager::job_status`].

use std::time::Duration;

use jiff::{Timestamp, ZonedDateTime, fmt::temporal::Pieces, tz::TimeZone};

use super::{
    clock::now,
    keys::SCHEDULE_SUFFIX,
    progress::{Progress, read_record},
};
use crate::{
    manager::{HolderStream, LockManager},
    types::{error::LockError, limits::MAX_TTL},
};

/// The status of a [scheduled job](crate::LockRequest::spawn_cron), from [`LockManager::job_status`].
///
/// Each time is in the job's zone. If this host lacks that zone or has other rules for it, the time has the fixed offset with
/// which it was stored, so its instant is always right.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The scheduled time of the latest finished run, if any. A run that was skipped by hand counts as finished.
    pub finished: Option<ZonedDateTime>,
    /// When a run is due, which is the time from which a job counts as overdue.
    ///
    /// This is in the future while the job is idle. It is in the past while a run is in progress, keeps failing or has no
    /// instance. It need not be a scheduled time, because a run that has waited for the previous one is due at the end of that
    /// one.
    pub due: ZonedDateTime,
    /// When an instance last stored the job's progress, in whole seconds.
    ///
    /// An idle job's instances do that at least every ten minutes, and so does each attempt at a run. The time does not advance
    /// during a run. So an older time only means that no instance has the job if [nobody holds](LockManager::inspect) its key.
    pub last_seen: ZonedDateTime,
}

impl LockManager {
    /// Reads the status of the [scheduled job](crate::LockRequest::spawn_cron) with this key.
    ///
    /// This takes one request and no lock, and works in any program that has the job's store and namespace.
    ///
    /// Returns `None` if no instance has had that job in the last 366 days. It also does after the job's progress was
    /// lost or deleted, for up to five minutes or until the current run has ended.
    ///
    /// # Errors
    /// - [`LockError::InvalidKey`] if the key is empty or too long.
    /// - [`LockError::Config`] if the store has no completion records, as with Redlock.
    /// - [`LockError::Store`] if the server does not respond.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    ///
    /// # Examples
    /// ```
    /// # extern crate distlock_core as distlock;
    /// # async fn example() -> Result<(), distlock::LockError> {
    /// # let locks = distlock::LockManager::in_memory();
    /// match locks.job_status("nightly").await? {
    ///     Some(status) => println!("the next run is due at {}", status.due),
    ///     None => println!("the job has not been deployed"),
    /// }
    /// # Ok(()) }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example()).unwrap();
    /// ```
    #[doc(alias("last run", "next run"))]
    pub async fn job_status(&self, key: impl AsRef<str>) -> Result<Option<JobStatus>, LockError> {
        let key = self.key(key.as_ref())?;
        let Some(record) = read_record(self, key.name()).await? else { return Ok(None) };
        // A user's own record can have the same key, but its result is no progress.
        let Some(progress) = Progress::parse(&record.result, read_instant) else { return Ok(None) };
        // A record does not store when it was written, but the progress always starts with the same lifetime.
        let age = record.holder.remaining.map_or(Duration::ZERO, |rest| MAX_TTL.saturating_sub(rest));
        let last_seen = now(self).checked_sub(age).and_then(|time| Timestamp::from_second(time.as_second()));
        Ok(Some(JobStatus {
            finished: Some(progress.finished).filter(|time| *time != ZonedDateTime::default()),
            last_seen: last_seen
                .unwrap_or_default()
                .to_zoned_datetime(progress.owed_from.time_zone().clone()),
            due: progress.owed_from,
        }))
    }

    /// Lists the keys with this prefix that may hold a job's progress, and possibly others. The CLI uses this.
    #[doc(hidden)]
    pub fn list_schedule_keys(&self, prefix: &str) -> HolderStream {
        HolderStream::new(self.state().store.find_records(self.namespace(), prefix, SCHEDULE_SUFFIX))
    }
}

/// Reads the instant that the writer has meant, whatever this host's time zone database says.
fn read_instant(text: &str) -> Option<ZonedDateTime> {
    text.parse().ok().or_else(|| {
        let offset = Pieces::parse(text).ok()?.to_numeric_offset()?;
        Some(text.parse::<Timestamp>().ok()?.to_zoned_datetime(TimeZone::fixed(offset)))
    })
}
