//! The names of a job's other keys. The CLI uses the inverse functions to recognise their records.

use jiff::Timestamp;

pub(super) const SCHEDULE_SUFFIX: &str = ":schedule";

/// Returns the key for a job's turns and its progress.
pub fn schedule_key(job: &str) -> String {
    format!("{job}{SCHEDULE_SUFFIX}")
}

/// Returns the job whose schedule key this would be.
pub fn parse_schedule_key(key: &str) -> Option<&str> {
    key.strip_suffix(SCHEDULE_SUFFIX).filter(|job| !job.is_empty())
}

/// Returns the key of one run. An instant has one spelling in Unix seconds, whatever the zone or its offset.
pub(super) fn run_key(job: &str, due: Timestamp) -> String {
    format!("{job}:{}", due.as_second())
}

/// Returns the job and the scheduled time whose run key this would be.
pub fn parse_run_key(key: &str) -> Option<(&str, Timestamp)> {
    let (job, seconds) = key.rsplit_once(':')?;
    let due = Timestamp::from_second(seconds.parse().ok()?).ok()?;
    (!job.is_empty() && run_key(job, due) == key).then_some((job, due))
}
