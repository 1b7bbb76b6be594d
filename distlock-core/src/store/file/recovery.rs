//! Repairs what an ordinary host does to the lock directory: a disk that fills up, and a cleaner of old files.
//!
//! Nothing here runs before an operation has failed, so it costs a healthy directory nothing.
//!
//! An operation that finds the disk full deletes expired records of all shards, and is repeated unless it was writing
//! a shard.

use std::time::{Duration, Instant};

use super::{
    directory::Directory,
    errors, records,
    shard::{Access, Shard},
};
use crate::types::error::StoreError;

/// One sweep reads about this many records at most, because renewals may be waiting for its thread.
const SWEEP_LIMIT: usize = 4096;

/// How long no sweep follows one that found nothing to delete.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);

/// Runs `operation`, and runs it once more if it has failed for a reason that was [repaired](repair).
pub(super) fn with_repair<T>(
    directory: &Directory,
    mut operation: impl FnMut() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    operation().or_else(|error| if repair(directory, &error) { operation() } else { Err(error) })
}

/// Tries to remove the cause of an error, and returns whether another attempt may succeed. The caller must not have
/// locked a shard.
pub(super) fn repair(directory: &Directory, error: &StoreError) -> bool {
    if errors::is_disk_full(error) {
        sweep(directory);
        // Another thread or process may have been faster.
        return true;
    }
    errors::is_not_found(error) && directory.restore()
}

/// Deletes expired records, beginning at a random shard so that repeated sweeps reach all of them.
fn sweep(directory: &Directory) {
    if directory.swept_in_vain_at.lock().is_some_and(|at| at.elapsed() < SWEEP_PAUSE) {
        return;
    }
    let (first, mut read, mut removed) = (fastrand::u8(..), 0, 0);
    for shard in (0..=u8::MAX).map(|offset| first.wrapping_add(offset)) {
        let files = records::files_in(&directory.records(shard)).unwrap_or_default();
        let mut sample = fastrand::choose_multiple(files, SWEEP_LIMIT - read);
        read += sample.len();
        sample.retain(|path| records::is_expired(path));
        if !sample.is_empty()
            && let Ok(Some(_locked)) = Shard::try_lock(directory, shard, Access::Write)
        {
            removed += records::remove_expired(&sample);
        }
        if read == SWEEP_LIMIT {
            break;
        }
    }
    if removed == 0 {
        *directory.swept_in_vain_at.lock() = Some(Instant::now());
    }
}
