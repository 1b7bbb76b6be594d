//! Proves that a process has ended, so that its leases need not last until their TTL.
//!
//! Each store keeps one file in `alive/` open and locked. The kernel unlocks it when the last process that has the
//! descriptor is gone, however that process ends. The store's leases and waiters carry a [`Mark`] that names the file,
//! and whoever can lock that file may remove them. No process IDs are involved, so namespaces and reused IDs do not
//! matter.
//!
//! That only works between processes that share their file locks. A store that meets an [`Obstacle`] has no file, and
//! takes no other process for dead.
//!
//! **The descriptor is only ever closed, and never unlocked.** An unlock would also apply to every process that shares
//! the descriptor, such as the parent of a forked child.
//!
//! A store sets its file's modification time to beyond the expiry of its marked leases. Each new store deletes the
//! unlocked files whose time has passed.

use std::{
    fmt,
    fs::{self, File, TryLockError},
    io, mem,
    path::{Path, PathBuf},
    sync::{Arc, Weak, atomic::Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::time::Instant;

use super::{boot, clock, directory::Directory, errors, format::Mark, mounts::Location, platform};
use crate::{
    telemetry::events,
    types::error::StoreError,
    util::{sync::Mutex, sys},
};

/// How often a busy store looks whether its file still exists, or retries creating it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How far beyond the last expiry a file is kept, so that its time rarely has to be set.
const KEEP_SLACK: Duration = Duration::from_secs(10);

/// The presences of all file stores in this process.
static ALL: Mutex<Vec<Weak<Presence>>> = Mutex::new(Vec::new());

/// A reason why an unlocked file does not prove that its process has ended.
pub(super) enum Obstacle<'a> {
    /// A sandbox with its own boot ID may have its own file locks too, so the IDs must be comparable.
    NoBootId,
    UnknownFileSystem,
    /// Two mounts can show one file with the same inode number, and keep separate locks for it.
    Remote {
        file_system: &'a str,
    },
    /// A lock succeeds without effect, or is a POSIX record lock, which ends when any descriptor is closed.
    IneffectiveLocks,
}

impl<'a> Obstacle<'a> {
    /// Returns the obstacle that shows without locking a file, if there is one.
    pub(super) fn at(location: &'a Location) -> Result<Option<Self>, StoreError> {
        Ok(match &location.mount {
            // Only Linux has sandboxes with separate file locks, so the nil ID is enough elsewhere.
            _ if cfg!(target_os = "linux") && boot::id()?.is_nil() => Some(Self::NoBootId),
            Some(mount) => mount.is_remote.then_some(Self::Remote { file_system: &mount.file_system }),
            // Windows only reports a mount for a network path, and other systems may report none at all.
            None => cfg!(target_os = "linux").then_some(Self::UnknownFileSystem),
        })
    }
}

impl fmt::Display for Obstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a dead process keeps its locks until their TTL expires, because ")?;
        match self {
            Self::NoBootId => f.write_str("this process cannot read the boot ID; give it access to /proc/sys"),
            Self::UnknownFileSystem => f.write_str(
                "/proc/self/mountinfo does not list the directory's file system; in a chroot, bind-mount the directory",
            ),
            Self::Remote { file_system } => write!(
                f,
                "the directory is on a network or virtual file system ({file_system}); use a local disk or a named \
                 Docker volume"
            ),
            Self::IneffectiveLocks => f.write_str(
                "a locked file in the directory can be locked again, so two processes may also hold the same lock; \
                 use a file system that supports `flock`",
            ),
        }
    }
}

/// Returns whether the store offers and accepts proof of death.
fn uses_proof(directory: &Directory) -> Result<bool, StoreError> {
    Ok(!directory.has_ineffective_locks.load(Ordering::Relaxed)
        && Obstacle::at(directory.location()?)?.is_none())
}

/// One store's file in `alive/`.
#[derive(Default)]
pub(super) struct Presence(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    file: Option<OwnFile>,
    checked_at: Option<std::time::Instant>,
    /// Set once the store has been dropped or its descriptor shared. Other processes would not have a new file open.
    is_final: bool,
}

struct OwnFile {
    file: File,
    path: PathBuf,
    mark: Mark,
    /// The file's modification time, before which no [sweep] deletes it.
    kept_until: Instant,
}

impl Presence {
    pub(super) fn new() -> Arc<Self> {
        let (presence, mut all) = (Arc::<Self>::default(), ALL.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&presence));
        presence
    }

    /// Returns the store's mark, after creating its file if a cleaner has deleted it or there is none yet.
    ///
    /// A failure is no error, because a lease without a mark still expires.
    pub(super) fn prepare(&self, directory: &Directory) -> Option<Mark> {
        let mut inner = self.0.lock();
        if !inner.is_final && inner.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL) {
            // After a shortage, the very next request tries again, so that its lease gets a mark.
            if !inner.ensure_file(directory).is_err_and(|error| errors::is_shortage(&error)) {
                inner.checked_at = Some(std::time::Instant::now());
            }
        }
        inner.file.as_ref().map(|own| own.mark)
    }

    /// Returns the store's mark, if it has a file.
    pub(super) fn mark(&self) -> Option<Mark> {
        self.0.lock().file.as_ref().map(|own| own.mark)
    }

    /// Keeps the file from being swept before `expiry`, even if this process dies.
    pub(super) fn keep_until(&self, expiry: Instant) {
        if let Some(own) = self.0.lock().file.as_mut().filter(|own| own.kept_until < expiry) {
            own.kept_until = expiry + KEEP_SLACK;
            let _ =
                own.file.set_modified(UNIX_EPOCH + Duration::from_micros(clock::to_micros(own.kept_until)));
        }
    }

    /// Deletes the file when its store is dropped. Leases that remain then last until their TTL, because their holder
    /// may be using another store.
    pub(super) fn withdraw(&self) {
        let mut inner = self.0.lock();
        inner.is_final = true;
        if let Some(own) = inner.file.take() {
            own.delete();
        }
    }
}

impl Inner {
    fn ensure_file(&mut self, directory: &Directory) -> Result<(), StoreError> {
        if !uses_proof(directory)? || self.file.as_ref().is_some_and(|own| own.path.exists()) {
            return Ok(());
        }
        if let Some(old) = self.file.take() {
            old.delete();
        }
        let created = OwnFile::create(directory);
        // Creating the file has tested the file locks, on which the sweep relies too. A full disk needs the sweep most.
        if uses_proof(directory)? {
            sweep(&directory.alive());
        }
        self.file = created?;
        Ok(())
    }
}

impl OwnFile {
    /// Returns `None` if the file turns out not to be locked.
    fn create(directory: &Directory) -> Result<Option<Self>, StoreError> {
        let (id, _) = sys::random_uuid().as_u64_pair();
        let path = directory.prepare_alive()?.join(file_name(id));
        // The file is locked before it gets its name, so nobody ever finds it unlocked.
        let staged = directory.stage(&[])?;
        let file = staged.lock()?;
        let inode = platform::inode(&file).map_err(|error| errors::io("inspect", staged.path(), error))?;
        let mark = Mark { boot: boot::id()?, id, inode };
        staged.replace(&path)?;
        let own = Self { file, path, mark, kept_until: clock::now() };
        let tested = is_locked(&own.path);
        if matches!(tested, Ok(true)) {
            return Ok(Some(own));
        }
        own.delete();
        tested?;
        directory.has_ineffective_locks.store(true, Ordering::Relaxed);
        let path = directory.location()?.path.display().to_string();
        events::unsafe_lock_directory(&path, &Obstacle::IneffectiveLocks.to_string());
        Ok(None)
    }

    fn delete(self) {
        // The file can still have a name, for example if its directory was moved. Closing it would then look like the end
        // of this process.
        if fs::remove_file(&self.path).is_err() && platform::may_have_name(&self.file) {
            mem::forget(self.file);
        }
    }
}

fn file_name(id: u64) -> String {
    format!("{id:016x}")
}

/// Returns whether every process that had the marked file open has certainly ended.
pub(super) fn has_ended(directory: &Directory, mark: Mark) -> bool {
    // A sandbox with its own boot ID may have its own file locks too, and would find every file unlocked.
    if !boot::id().is_ok_and(|boot| boot == mark.boot) || !uses_proof(directory).unwrap_or(false) {
        return false;
    }
    let path = directory.alive().join(file_name(mark.id));
    let Some(file) = open_if_unlocked(&path) else { return false };
    // A copy of the directory has unlocked files with the same names.
    let is_original = platform::inode(&file).is_ok_and(|inode| inode == mark.inode);
    // A store that was dropped has deleted its file just before closing it. Windows can list a deleted file until its
    // last handle is closed, but does not open it.
    drop(file);
    is_original && File::open(path).is_ok()
}

/// Returns whether a file that this process has locked also looks locked through another descriptor.
pub(super) fn is_locked(path: &Path) -> Result<bool, StoreError> {
    match File::open(path).map_err(|error| errors::io("open", path, error))?.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(errors::io("lock", path, error)),
    }
}

/// The lock is shared, so that several processes can test one file at the same time.
fn open_if_unlocked(path: &Path) -> Option<File> {
    File::open(path).ok().filter(|file| file.try_lock_shared().is_ok())
}

/// Deletes the files of ended processes whose leases have all expired.
fn sweep(alive: &Path) {
    let is_ours = |name: &str| u64::from_str_radix(name, 16).is_ok_and(|id| file_name(id) == name);
    let now = SystemTime::now();
    for entry in fs::read_dir(alive).into_iter().flatten().flatten() {
        let is_unneeded = |metadata: fs::Metadata| {
            metadata.is_file() && metadata.len() == 0 && metadata.modified().is_ok_and(|until| until <= now)
        };
        if entry.file_name().to_str().is_some_and(is_ours)
            && entry.metadata().is_ok_and(is_unneeded)
            && open_if_unlocked(&entry.path()).is_some()
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Duplicates the descriptors that show that this process is alive. Its leases in `file://` stores are not taken over
/// while any process has one of them open. They must never be unlocked.
///
/// `distlock run` passes them to its command.
///
/// # Errors
/// Fails if a descriptor cannot be duplicated.
pub fn share_presence() -> io::Result<Vec<File>> {
    let all: Vec<_> = ALL.lock().iter().filter_map(Weak::upgrade).collect();
    let share = |presence: &Arc<Presence>| {
        let mut inner = presence.0.lock();
        inner.is_final = true;
        inner.file.as_ref().map(|own| own.file.try_clone())
    };
    all.iter().filter_map(share).collect()
}
