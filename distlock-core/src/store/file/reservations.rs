//! Keeps fencing tokens rising after a power failure, even if the machine then boots with its clock behind.
//!
//! Shards are not synced, so they can lose their counters. Before a token is issued, an empty file named
//! `fence-LIMIT-BOOT` is synced, whose limit is above the token. The next boot starts at the highest limit. The file
//! has no contents, so it cannot be torn and needs no lock.

use std::{fs, path::PathBuf, sync::atomic::Ordering};

use uuid::Uuid;

use super::{
    boot, clock,
    directory::{self, Directory},
    errors,
};
use crate::types::error::StoreError;

/// How many tokens one file reserves. Tokens are microseconds, so this is one sync per minute.
const BATCH: u64 = 60_000_000;

/// How far ahead of the clock a fenced acquire reserves, in microseconds, so that its token is covered by the time
/// that it has locked its shard.
const AHEAD: u64 = 10_000_000;

struct Reservation {
    path: PathBuf,
    limit: u64,
    is_of_this_boot: bool,
}

/// Returns the highest limit of an earlier boot.
pub(super) fn floor(directory: &Directory) -> Result<u64, StoreError> {
    Ok(floor_of(&list(directory)?))
}

fn floor_of(all: &[Reservation]) -> u64 {
    let earlier = all.iter().filter(|reservation| !reservation.is_of_this_boot);
    earlier.map(|reservation| reservation.limit).max().unwrap_or(0)
}

/// Returns a token to [`cover`] before a fenced acquire locks its shard, if one is needed. Syncing while the shard is
/// locked would hold up the renewals of other keys.
pub(super) fn upcoming(directory: &Directory) -> Option<u64> {
    let token = clock::to_micros(clock::now()).saturating_add(AHEAD);
    // `cover` reports the error.
    (!is_covered(directory, token).unwrap_or(false)).then_some(token)
}

/// A system that does not identify its boots has no reservations.
fn is_covered(directory: &Directory, token: u64) -> Result<bool, StoreError> {
    Ok(token <= directory.reserved_up_to.load(Ordering::Acquire) || boot::id()?.is_nil())
}

/// Reserves the tokens up to `token`.
pub(super) fn cover(directory: &Directory, token: u64) -> Result<(), StoreError> {
    if is_covered(directory, token)? {
        return Ok(());
    }
    directory.prepare()?;
    // Rounded, so that all processes use the same file.
    let limit = (token - token % BATCH).saturating_add(BATCH);
    let name = directory.root.join(format!("fence-{limit}-{}", boot::id()?.simple()));
    directory.stage(&[])?.link_unless_exists(&name)?;
    directory::sync(&directory.root)?;
    directory.reserved_up_to.fetch_max(limit, Ordering::Release);
    let all = list(directory)?;
    // Processes that start later still need the floor.
    let floor = floor_of(&all);
    for old in all.iter().filter(|old| old.limit < if old.is_of_this_boot { limit } else { floor }) {
        let _ = fs::remove_file(&old.path);
    }
    Ok(())
}

fn list(directory: &Directory) -> Result<Vec<Reservation>, StoreError> {
    let this_boot = boot::id()?;
    let files = fs::read_dir(&directory.root).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let parse = |file: fs::DirEntry| {
        let name = file.file_name();
        let (limit, boot) = name.to_str()?.strip_prefix("fence-")?.split_once('-')?;
        let is_of_this_boot = Uuid::try_parse(boot).ok()? == this_boot;
        Some(Reservation { path: file.path(), limit: limit.parse().ok()?, is_of_this_boot })
    };
    Ok(files
        .map_err(|error| errors::io("list", &directory.root, error))?
        .into_iter()
        .filter_map(parse)
        .collect())
}
