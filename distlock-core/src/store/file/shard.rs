//! Locks, reads and writes one of the 256 files that hold the leases and waiters.
//!
//! A process can be killed in the middle of a large write. So a new body goes where it does not overlap the current
//! one, and a small write of the header then switches to it.
//!
//! On Linux, a damaged shard is reset if its header does not have this boot's ID, and the file was modified before
//! this boot began or more than a minute in the future.

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use uuid::Uuid;

use super::{
    boot,
    directory::Directory,
    errors,
    format::{self, Header, Invalid, checksum},
};
use crate::types::error::StoreError;

/// The size of the first read, which usually includes the body.
const FIRST_READ: usize = 4096;

/// A file is truncated once this many bytes at its end are unused.
const SHRINK_BY: u64 = 64 * 1024;

/// How far a damaged file's modification time may be in the future without the clock having been reset.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    /// Needs no write permission, and creates nothing.
    Read,
    Write,
}

/// What a shard contained when it was read.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) fence: u64,
    pub(super) body: Vec<u8>,
    /// Whether the body's times were corrected for a clock that is behind. It must then be written even if unchanged.
    pub(super) is_shifted: bool,
}

/// An open and locked shard. It only lives for one batch of operations, so that a forked child inherits no lock.
pub(super) struct Shard {
    path: PathBuf,
    /// `None` if the shard is only read, and does not exist yet.
    file: Option<File>,
    /// `None` if a power failure has damaged the file.
    header: Option<Header>,
}

impl Shard {
    /// Locks and reads a shard. Returns `None` if another process has locked it, or on Windows, keeps others from
    /// opening it.
    pub(super) fn try_lock(
        directory: &Directory,
        number: u8,
        access: Access,
    ) -> Result<Option<(Self, Contents)>, StoreError> {
        let path = directory.shard(number);
        let file = match open(directory, &path, access) {
            Ok(Some(file)) => file,
            Ok(None) => return Ok(Some((Self { path, file: None, header: None }, Contents::default()))),
            Err(error) if errors::is_in_use(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        match if access == Access::Read { file.try_lock_shared() } else { file.try_lock() } {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(errors::io("lock", &path, error)),
        }
        let read = read_current(directory, number, &file, &path);
        let mut shard = Self { path, file: Some(file), header: None };
        let contents;
        (shard.header, contents) = read?;
        Ok(Some((shard, contents)))
    }

    /// Reads a shard without locking it. Returns `None` if a write interferes, and after any other failure.
    pub(super) fn peek(directory: &Directory, number: u8) -> Option<Contents> {
        let (header, body) = read(&File::open(directory.shard(number)).ok()?).ok()?;
        Some(Contents { fence: header.ok()?.fence, body: body?, is_shifted: false })
    }

    /// Replaces the contents, and unlocks the shard. After an error, the shard is still intact.
    pub(super) fn write(self, contents: &Contents) -> Result<(), StoreError> {
        let Some(file) = &self.file else { return Ok(()) };
        write(file, self.header, boot::id()?, contents)
            .map_err(|error| errors::io("write", &self.path, error))
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        // Closing the file would not unlock it if another thread has just forked.
        if let Some(file) = &self.file {
            let _ = file.unlock();
        }
    }
}

fn open(directory: &Directory, path: &Path, access: Access) -> Result<Option<File>, StoreError> {
    let open = || File::options().read(true).write(access == Access::Write).open(path);
    let opened = match open() {
        Err(error) if error.kind() == ErrorKind::NotFound && access == Access::Write => {
            // A shard has a header from the start, so that an empty file is recognised as damage.
            directory.stage(&Header::empty(boot::id()?, 0).encode())?.link_unless_exists(path)?;
            open()
        }
        Err(error) if error.kind() == ErrorKind::NotFound && directory.root.is_dir() => return Ok(None),
        opened => opened,
    };
    opened.map(Some).map_err(|error| errors::io("open", path, error))
}

/// Reads a locked shard. A shard that a power failure has damaged has no header, and only keeps its fencing counter.
///
/// An intact shard is never discarded, because a container can look as if it had booted after the shard was written.
fn read_current(
    directory: &Directory,
    number: u8,
    file: &File,
    path: &Path,
) -> Result<(Option<Header>, Contents), StoreError> {
    let boot = boot::id()?;
    let is_from_this_boot = |header: Header| !header.boot.is_nil() && header.boot == boot;
    match read(file).map_err(|error| errors::io("read", path, error))? {
        (Err(Invalid::Newer(version)), _) => Err(errors::newer_format(path, version)),
        (Ok(header), Some(mut body)) => {
            let shift = if is_from_this_boot(header) { None } else { time_ahead(directory, number, file) };
            if let Some(shift) = shift {
                body = format::shift_back(&body, shift).ok_or_else(|| errors::damaged_shard(path))?;
            }
            Ok((Some(header), Contents { fence: header.fence, body, is_shifted: shift.is_some() }))
        }
        (header, _) if !header.is_ok_and(is_from_this_boot) && is_modified_before_boot(path) => {
            Ok((None, Contents { fence: header.map_or(0, |header| header.fence), ..Contents::default() }))
        }
        _ => Err(errors::damaged_shard(path)),
    }
}

/// Returns how far the shard's modification time is ahead of the clock, as on a machine that has booted without a
/// hardware clock.
///
/// The shard was not written later than now, so moving its deadlines back by this much shortens no lease. The first
/// result is kept, so that the leases also expire for a process that only reads.
fn time_ahead(directory: &Directory, number: u8, file: &File) -> Option<Duration> {
    let modified = file.metadata().and_then(|metadata| metadata.modified()).ok()?;
    let mut known = directory.shards_ahead.lock();
    if let Some(&(_, shift)) = known.get(&number).filter(|(time, _)| *time == modified) {
        return Some(shift);
    }
    let shift = modified.duration_since(SystemTime::now()).ok()?;
    known.insert(number, (modified, shift));
    Some(shift)
}

/// Returns whether a damaged shard was last written before this boot, so that its holders are gone.
fn is_modified_before_boot(path: &Path) -> bool {
    // The caller overwrites the shard, which must not happen to the target of a stray link.
    let metadata = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file);
    let modified = metadata.and_then(|metadata| metadata.modified().ok());
    let (Some(modified), Some(booted)) = (modified, boot::time()) else { return false };
    // A machine without a hardware clock can boot with its clock behind the shard.
    modified < booted || modified > SystemTime::now() + CLOCK_TOLERANCE
}

/// A shard's header, and its body if that is intact.
type Parts = (Result<Header, Invalid>, Option<Vec<u8>>);

fn read(mut file: &File) -> io::Result<Parts> {
    let mut start = Vec::with_capacity(FIRST_READ);
    file.take(FIRST_READ as u64).read_to_end(&mut start)?;
    let header = match Header::decode(&start) {
        Ok(header) => header,
        invalid => return Ok((invalid, None)),
    };
    let index = |position: u64| usize::try_from(position).unwrap_or(usize::MAX);
    let mut body = Vec::new();
    if let Some(known) = start.get(index(header.offset)..index(header.offset.saturating_add(header.len))) {
        body.extend_from_slice(known);
    } else {
        file.seek(SeekFrom::Start(header.offset))?;
        body.try_reserve_exact(index(header.len))?;
        file.take(header.len).read_to_end(&mut body)?;
    }
    Ok((Ok(header), (checksum(&body) == header.body_checksum).then_some(body)))
}

fn write(
    mut file: &File,
    old: Option<Header>,
    boot: Uuid,
    Contents { fence, body, .. }: &Contents,
) -> io::Result<()> {
    let mut write_at =
        |offset, bytes: &[u8]| file.seek(SeekFrom::Start(offset)).and_then(|_| file.write_all(bytes));
    let empty = Header::empty(boot, *fence);
    if old.is_none() {
        // The header goes first, because any write makes the file look as if it were from this boot.
        write_at(0, &empty.encode())?;
    }
    let (old, len) = (old.unwrap_or(empty), body.len() as u64);
    let old_end = old.offset + old.len;
    let offset = if empty.offset + len <= old.offset { empty.offset } else { old_end };
    if len > 0 {
        write_at(offset, body)?;
    }
    write_at(0, &Header { offset, len, body_checksum: checksum(body), ..empty }.encode())?;
    // Leave room for the next body, so that renewals need no new disk space.
    let needed = offset + 2 * len;
    if old_end > needed + SHRINK_BY {
        let _ = file.set_len(needed);
    }
    Ok(())
}
