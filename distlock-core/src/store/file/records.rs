//! Completion records, with one file per key.
//!
//! They are not in the shards, so they do not slow locks down, and syncing one blocks nobody. A record only changes
//! while its key's shard is locked, and always as a whole, so reading one needs no lock.
//!
//! A call with `once` reads the completion record after its grant. If the key is held and has no record, that read
//! also writes and deletes `records/XX/probe`, so the call fails before its work if no record could be stored. A
//! wrapping store cannot lose this check, because it has to forward `done`.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Instant,
};

use super::{
    clock,
    directory::{self, Directory, Staged, StagedName, shard_of},
    errors,
    format::{self, Invalid},
    owner::StoredOwner,
};
use crate::{
    store::{Done, rules::DoneRecord},
    types::{error::StoreError, holder::HolderId, key::Key},
};

/// One new record in `SWEEP_EVERY` checks `SWEEP_SAMPLE` others for expiry. That shares the cost of listing the
/// folder, and leaves about one record in eight expired in the long run.
const SWEEP_EVERY: usize = 8;
const SWEEP_SAMPLE: usize = 64;

/// Each new record checks a folder with up to this many records, so that a small disk does not fill with expired ones.
const SMALL_FOLDER: usize = 8;

/// The file with which [`check_room`] tests a folder. All processes use one name, so killed ones leave at most one file.
const PROBE_NAME: &str = "probe";

/// One block, because some file systems keep smaller files in their metadata.
const PROBE: [u8; 4096] = [0; _];

/// A synced record that is not visible yet.
pub(super) struct Prepared {
    staged: StagedName,
    name: PathBuf,
    /// Expired records of the same shard.
    expired: Vec<PathBuf>,
}

impl Prepared {
    /// Does the slow part of storing a record, which needs no lock.
    pub(super) fn new(
        directory: &Directory,
        key: &Key,
        record: &DoneRecord<StoredOwner>,
    ) -> Result<Self, StoreError> {
        directory.prepare()?;
        let folder = directory.prepare_records(shard_of(key))?;
        let staged = directory.stage(&format::encode_record(key.as_str(), record))?.sync()?;
        let is_small = || fs::read_dir(&folder).is_ok_and(|mut files| files.nth(SMALL_FOLDER).is_none());
        let must_sweep = fastrand::usize(..SWEEP_EVERY) == 0 || is_small();
        let candidates = if must_sweep { files_in(&folder)? } else { Vec::new() };
        let mut expired = fastrand::choose_multiple(candidates, SWEEP_SAMPLE);
        expired.retain(|path| is_expired(path));
        Ok(Self { staged, name: directory.record(key), expired })
    }

    /// Makes the record visible. The caller must have locked the shard, and must [`sync`] afterwards.
    pub(super) fn publish(self) -> Result<(), StoreError> {
        remove_expired(&self.expired);
        self.staged.replace(&self.name)
    }
}

/// Fails if a record of this shard could not be stored, as on a full disk. A test that began after `requested` counts,
/// so concurrent calls share the cost.
pub(super) fn check_room(directory: &Directory, shard: u8, requested: Instant) -> Result<(), StoreError> {
    if directory.had_room_at.lock().get(&shard).is_some_and(|&at| at > requested) {
        return Ok(());
    }
    let (began, folder) = (Instant::now(), directory.prepare_records(shard)?);
    let probe = folder.join(PROBE_NAME);
    match directory.stage(&PROBE)?.replace(&probe) {
        // A file with a unique name tells a probe in use from a missing permission.
        Err(error) if errors::may_be_in_use(&error) => drop(Staged::new(&folder, &directory.root, &PROBE)?),
        replaced => replaced?,
    }
    let _ = fs::remove_file(probe);
    directory.had_room_at.lock().insert(shard, began);
    Ok(())
}

/// Deletes those of the records that have expired, and returns their number. The caller must have locked the shard,
/// because a record may be replaced at any other time.
pub(super) fn remove_expired(records: &[PathBuf]) -> usize {
    records.iter().filter(|path| is_expired(path) && fs::remove_file(path).is_ok()).count()
}

/// Makes the latest change to the key's record survive a power failure.
pub(super) fn sync(directory: &Directory, key: &Key) -> Result<(), StoreError> {
    directory::sync(&directory.records(shard_of(key))).map_err(StoreError::after_unknown_outcome)
}

pub(super) fn get(directory: &Directory, key: &Key) -> Result<Option<Done>, StoreError> {
    let (record, now) = (read(&directory.record(key))?, clock::now());
    let record = record.filter(|(stored_key, record)| stored_key == key.as_str() && record.until > now);
    Ok(record.map(|(_, record)| record.to_done(key, now)))
}

/// Deletes the key's record if it has this id, and returns whether it did. The caller must have locked the shard.
pub(super) fn forget(directory: &Directory, key: &Key, id: HolderId) -> Result<bool, StoreError> {
    let stored = match get(directory, key) {
        Err(error) if errors::is_damaged(&error) => Some(HolderId::OF_DAMAGED_RECORD),
        done => done?.and_then(|done| done.holder.id()),
    };
    if stored != Some(id) {
        return Ok(false);
    }
    let path = directory.record(key);
    fs::remove_file(&path).map(|()| true).map_err(|error| errors::replaceable_io("delete", &path, error))
}

/// Returns the records of a shard's keys that are in `namespace` and start with `prefix`, without their results.
/// A damaged record is skipped, and its error is returned along with the others.
pub(super) fn list(
    directory: &Directory,
    shard: u8,
    namespace: &str,
    prefix: &str,
) -> Result<(Vec<Done>, Option<StoreError>), StoreError> {
    let (mut found, mut damage, now) = (Vec::new(), None, clock::now());
    for path in files_in(&directory.records(shard))? {
        let stored = match read(&path) {
            Err(error) if errors::is_damaged(&error) => {
                damage = Some(error);
                continue;
            }
            stored => stored?,
        };
        if let Some((key, record)) = stored
            && let Some(key) = Key::from_store_key(namespace, &key)
            && key.name().starts_with(prefix)
            && record.until > now
        {
            found.push(DoneRecord { result: String::new(), ..record }.to_done(&key, now));
        }
    }
    Ok((found, damage))
}

/// Returns the files whose names are SHA-1 hashes, and so skips those that an editor or a file manager has left.
pub(super) fn files_in(folder: &Path) -> Result<Vec<PathBuf>, StoreError> {
    match fs::read_dir(folder).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(files) => {
            Ok(files.iter().filter(|file| file.file_name().len() == 40).map(fs::DirEntry::path).collect())
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(errors::io("list", folder, error)),
    }
}

pub(super) fn is_expired(path: &Path) -> bool {
    matches!(read(path), Ok(Some((_, record))) if record.until <= clock::now())
}

/// Returns a file's full key and its record, which may have expired.
pub(super) fn read(path: &Path) -> Result<Option<(String, DoneRecord<StoredOwner>)>, StoreError> {
    match fs::read(path).map(|file| format::decode_record(&file)) {
        Ok(Ok(record)) => Ok(Some(record)),
        Ok(Err(Invalid::Damaged)) => Err(errors::damaged_record(path)),
        Ok(Err(Invalid::Newer(version))) => Err(errors::newer_format(path, version)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(errors::replaceable_io("read", path, error)),
    }
}
