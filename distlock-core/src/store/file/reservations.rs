//! Keeps fencing tokens rising after a power failure, even if the machine then boots with its clock behind.
//!
//! Shards are not synced, so they can lose their counters. Before a token is issued, an empty file named
//! `fence-LIMIT-BOOT` is synced, whose limit is above the token. The next boot starts at the highest limit. The file
//! has no contents, so it cannot be torn and needs no lock.

use std::{fs, path::PathBuf};

use uuid::Uuid;

use super::{
    directory::{self, Directory},
    errors, platform,
};
use crate::types::error::StoreError;

/// How many tokens one file reserves. Tokens are microseconds, so this is one sync per minute.
const BATCH: u64 = 60_000_000;

pub(super) struct Reservations {
    /// The highest limit of an earlier boot.
    pub(super) floor: u64,
    /// The highest limit that this process has synced.
    limit: u64,
}

struct Reservation {
    path: PathBuf,
    limit: u64,
    is_of_this_boot: bool,
}

impl Reservations {
    pub(super) fn read(directory: &Directory) -> Result<Self, StoreError> {
        let earlier = list(directory)?.into_iter().filter(|reservation| !reservation.is_of_this_boot);
        Ok(Self { floor: earlier.map(|reservation| reservation.limit).max().unwrap_or(0), limit: 0 })
    }

    /// Reserves the tokens up to `token`. Does nothing on a system that does not identify its boots.
    pub(super) fn cover(&mut self, directory: &Directory, token: u64) -> Result<(), StoreError> {
        let boot = platform::boot_id();
        if token <= self.limit || boot.is_nil() {
            return Ok(());
        }
        // Rounded, so that all processes use the same file.
        let limit = (token - token % BATCH).saturating_add(BATCH);
        let name = directory.root.join(format!("fence-{limit}-{}", boot.simple()));
        directory.stage(&[])?.link_unless_exists(&name)?;
        directory::sync(&directory.root)?;
        self.limit = limit;
        for old in list(directory)? {
            // Processes that start later still need the floor.
            if old.limit < if old.is_of_this_boot { limit } else { self.floor } {
                let _ = fs::remove_file(old.path);
            }
        }
        Ok(())
    }
}

fn list(directory: &Directory) -> Result<Vec<Reservation>, StoreError> {
    let files = fs::read_dir(&directory.root).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let parse = |file: fs::DirEntry| {
        let name = file.file_name();
        let (limit, boot) = name.to_str()?.strip_prefix("fence-")?.split_once('-')?;
        let is_of_this_boot = Uuid::try_parse(boot).ok()? == platform::boot_id();
        Some(Reservation { path: file.path(), limit: limit.parse().ok()?, is_of_this_boot })
    };
    Ok(files
        .map_err(|error| errors::io("list", &directory.root, error))?
        .into_iter()
        .filter_map(parse)
        .collect())
}
