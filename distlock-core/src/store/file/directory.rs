//! The lock directory: its layout, and how files are created in it.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64},
    },
    time::{Duration, Instant, SystemTime},
};

use super::{
    anchor::Anchor,
    errors,
    format::{MAGIC, VERSION},
    mounts::Location,
    platform,
};
use crate::{
    store::risk::RiskPolicy,
    telemetry::events,
    types::{error::StoreError, key::Key},
    util::{
        shortage::{if_available, is_shortage},
        sync::Mutex,
        sys::{self, HashMap},
    },
};

const VERSION_FILE: &str = "distlock-version";
const SHARDS: &str = "shards";
const RECORDS: &str = "records";
const ALIVE: &str = "alive";
/// Files are written here before they get their names.
const STAGING: &str = "staging";

/// The extension of a [`Staged`] file.
const STAGED: &str = "distlock";

/// The age at which a staged file must belong to a process that was killed.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

pub(super) struct Directory {
    /// An absolute path. Symbolic links are resolved by each operation, so all processes follow a changed link
    /// together.
    pub(super) root: PathBuf,
    /// Whether the store is only used to look at locks, and so must not create the directory.
    pub(super) is_observer: bool,
    pub(super) risks: RiskPolicy,
    is_prepared: OnceLock<()>,
    location: OnceLock<Location>,
    /// Set once this store's [presence file](super::presence) has turned out not to be locked.
    pub(super) has_ineffective_locks: AtomicBool,
    pub(super) anchor: Anchor,
    /// For each shard: when the latest successful [test for room](super::records::check_room) began.
    pub(super) had_room_at: Mutex<HashMap<u8, Instant>>,
    /// When a [search for expired records](super::recovery) last found none.
    pub(super) swept_in_vain_at: Mutex<Option<Instant>>,
    /// The highest fencing token that this process has [reserved](super::reservations).
    pub(super) reserved_up_to: AtomicU64,
    /// For each shard that was found with a time in the future: that time, and how far ahead it was.
    pub(super) shards_ahead: Mutex<HashMap<u8, (SystemTime, Duration)>>,
}

/// Returns the number of the key's shard. The hash must be the same in every version.
pub(super) fn shard_of(key: &Key) -> u8 {
    sha1_smol::Sha1::from(key.as_str()).digest().bytes()[0]
}

impl Directory {
    pub(super) fn new(root: PathBuf, is_observer: bool, risks: RiskPolicy) -> Self {
        Self {
            root,
            is_observer,
            risks,
            is_prepared: OnceLock::new(),
            location: OnceLock::new(),
            has_ineffective_locks: AtomicBool::new(false),
            anchor: Anchor::default(),
            had_room_at: Mutex::default(),
            swept_in_vain_at: Mutex::default(),
            reserved_up_to: AtomicU64::new(0),
            shards_ahead: Mutex::default(),
        }
    }

    /// Returns where the directory was when it was [prepared](Self::prepare). Do not call this earlier.
    pub(super) fn location(&self) -> Result<&Location, StoreError> {
        if let Some(location) = self.location.get() {
            return Ok(location);
        }
        // The lookup stays outside `get_or_init`, where a child that is forked meanwhile would wait forever.
        let location = Location::of(&self.root)?;
        Ok(self.location.get_or_init(|| location))
    }

    pub(super) fn version_file(&self) -> PathBuf {
        self.root.join(VERSION_FILE)
    }

    pub(super) fn shard(&self, shard: u8) -> PathBuf {
        self.root.join(SHARDS).join(format!("{shard:02x}"))
    }

    /// Returns the directory with the completion records of a shard's keys.
    pub(super) fn records(&self, shard: u8) -> PathBuf {
        self.root.join(RECORDS).join(format!("{shard:02x}"))
    }

    /// Creates the directory for the completion records of a shard's keys if it is missing, and returns it.
    pub(super) fn prepare_records(&self, shard: u8) -> Result<PathBuf, StoreError> {
        let (all, folder) = (self.root.join(RECORDS), self.records(shard));
        // A cleaner of temporary files may have removed either while it was empty.
        for (path, parent) in [(&all, &self.root), (&folder, &all)] {
            if self.create_subdirectory(path)? {
                sync(parent)?;
            }
        }
        Ok(folder)
    }

    /// Returns the directory with the files that show which [processes are alive](super::presence).
    pub(super) fn alive(&self) -> PathBuf {
        self.root.join(ALIVE)
    }

    /// Creates [that directory](Self::alive) if it is missing, and returns it.
    pub(super) fn prepare_alive(&self) -> Result<PathBuf, StoreError> {
        self.create_subdirectory(&self.alive())?;
        Ok(self.alive())
    }

    /// Returns the existing directories in which operations create files, apart from those of the records' shards.
    pub(super) fn subdirectories(&self) -> impl Iterator<Item = PathBuf> {
        [SHARDS, RECORDS, ALIVE, STAGING]
            .into_iter()
            .map(|name| self.root.join(name))
            .filter(|path| path.exists())
    }

    pub(super) fn record(&self, key: &Key) -> PathBuf {
        let hash = sha1_smol::Sha1::from(key.as_str()).digest();
        self.records(hash.bytes()[0]).join(hash.to_string())
    }

    /// Creates the directory if it is missing, and checks its version and its file system.
    ///
    /// Creates nothing after the first success. A directory that disappears later had leases that may still be in use,
    /// so only [`restore`](Self::restore) creates it again.
    pub(super) fn prepare(&self) -> Result<(), StoreError> {
        if self.is_prepared.get().is_some() {
            if !self.is_observer && self.anchor.is_check_due() && self.root.join(SHARDS).exists() {
                self.anchor.set(&self.root);
            }
            return Ok(());
        }
        let has_version = self.check_version()?;
        // A failure must not keep this lookup, because the user may mount another file system before the next call.
        let location = Location::of(&self.root)?;
        self.check_file_system(&location)?;
        if !self.is_observer {
            self.create(has_version)?;
        } else if !self.root.is_dir() {
            return Err(errors::missing_directory(&self.root));
        }
        // Without the location, leases would get no mark, and could not be taken over.
        let _ = self.location.set(location);
        self.risks.record_pass();
        let _ = self.is_prepared.set(());
        Ok(())
    }

    fn check_file_system(&self, Location { path, mount }: &Location) -> Result<(), StoreError> {
        let rejection =
            mount.as_ref().and_then(|mount| self.risks.rejection(mount.risk()?, &mount.finding()?));
        rejection.map_or(Ok(()), |reason| Err(errors::unsafe_file_system(path, &reason)))
    }

    /// Creates what a cleaner of old files has removed, unless that could admit a second holder beside a live lease.
    /// Returns whether the directory is complete.
    pub(super) fn restore(&self) -> bool {
        let Some(known) = self.anchor.if_restorable(&self.root) else { return false };
        let had_shards = self.root.join(SHARDS).exists();
        if platform::create_private_directory(&self.root).is_ok() {
            if platform::copy_access(&known, &self.root).is_err_and(|error| is_shortage(&error)) {
                // The next attempt would keep this directory, whose mode locks the other users out.
                let _ = fs::remove_dir(&self.root);
                return false;
            }
            let _ = self.root.parent().map(platform::sync_directory);
        }
        let is_restored = self.check_version().and_then(|has_version| self.create(has_version)).is_ok();
        if is_restored && !had_shards {
            let finding = "the lock files were deleted, and have been created again; keep the locks in a directory \
                           that no cleaner of old files visits";
            events::unsafe_lock_directory(&self.root.display().to_string(), finding);
        }
        is_restored
    }

    /// Checks the directory's version, and returns whether it has one yet.
    pub(super) fn check_version(&self) -> Result<bool, StoreError> {
        let path = self.version_file();
        match fs::read(&path).map(|text| String::from_utf8_lossy(&text).trim().parse::<u64>()) {
            Ok(Ok(VERSION)) => Ok(true),
            Ok(Ok(version)) if version > VERSION => Err(errors::newer_format(&path, version)),
            Ok(_) => Err(errors::damaged_version(&path)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(errors::io("read", &path, error)),
        }
    }

    fn create(&self, has_version: bool) -> Result<(), StoreError> {
        // A missing parent is a typo or a volume that is not mounted. Creating it would hide that.
        match platform::create_private_directory(&self.root) {
            // The parent may be unreadable, and most file systems sync it along with the directory.
            Ok(()) => drop(self.root.parent().map(platform::sync_directory)),
            Err(_) if self.root.is_dir() => {}
            Err(_) if self.root.is_symlink() => return Err(errors::dangling_link(&self.root)),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(errors::missing_parent(&self.root));
            }
            Err(error) => return Err(errors::io("create", &self.root, error)),
        }
        if !has_version {
            self.check_is_unused()?;
        }
        for name in [SHARDS, RECORDS] {
            // A cleaner may have removed it. A new lock directory is synced below.
            if self.create_subdirectory(&self.root.join(name))? && has_version {
                sync(&self.root)?;
            }
        }
        if !has_version {
            let staged = self.stage(format!("{VERSION}\n").as_bytes())?.sync()?;
            staged.link_unless_exists(&self.version_file())?;
            sync(&self.root)?;
            self.check_version()?;
        }
        self.anchor.set(&self.root);
        self.remove_abandoned_files();
        Ok(())
    }

    /// Checks that another program does not keep its files in `shards`. After a reboot, they would be taken for
    /// damaged shards, and overwritten.
    fn check_is_unused(&self) -> Result<(), StoreError> {
        let shards = self.root.join(SHARDS);
        let files = if_available(fs::read_dir(&shards).and_then(Iterator::collect::<Result<Vec<_>, _>>));
        for file in files.map_err(|error| errors::io("list", &shards, error))?.unwrap_or_default() {
            let mut start = [0; MAGIC.len()];
            match File::open(file.path()).and_then(|mut file| file.read_exact(&mut start)) {
                Ok(()) if start == MAGIC => {}
                // Windows lets nobody read a shard that a faster process has locked.
                Err(error) if platform::is_in_use(&error) => {}
                Err(error) if is_shortage(&error) => {
                    return Err(errors::io("open", &file.path(), error));
                }
                _ => return Err(errors::foreign_file(&file.path())),
            }
        }
        Ok(())
    }

    /// Creates a directory inside the lock directory, and returns whether it was missing.
    fn create_subdirectory(&self, path: &Path) -> Result<bool, StoreError> {
        match fs::symlink_metadata(path) {
            Ok(metadata) if metadata.is_dir() => return Ok(false),
            Ok(_) => return Err(errors::foreign_file(path)),
            Err(_) => {}
        }
        // On Windows, a new directory inherits its permissions, and a virus scanner could block the rename.
        let created = if cfg!(windows) { fs::create_dir(path) } else { self.create_with_access(path) };
        let Err(error) = created else { return Ok(true) };
        // Another process may have been faster.
        if path.is_dir() { Ok(false) } else { Err(errors::io("create", path, error)) }
    }

    /// Creates a directory that only gets its name once it has its owner and permissions. Otherwise a process that is
    /// killed in between would lock the other users out.
    fn create_with_access(&self, path: &Path) -> io::Result<()> {
        let staged = path.with_file_name(staged_name());
        fs::create_dir(&staged)
            .and_then(|()| platform::copy_access(&fs::metadata(&self.root)?, &staged))
            .and_then(|()| platform::rename_directory(&staged, path))
            .inspect_err(|_| drop(fs::remove_dir(&staged)))
    }

    /// Writes a file that no other process uses yet.
    pub(super) fn stage(&self, contents: &[u8]) -> Result<Staged, StoreError> {
        let staging = self.root.join(STAGING);
        // The directory is usually empty, so a cleaner of temporary files may have removed it.
        self.create_subdirectory(&staging)?;
        Staged::new(&staging, &self.root, contents)
    }

    fn remove_abandoned_files(&self) {
        for file in fs::read_dir(self.root.join(STAGING)).into_iter().flatten().flatten() {
            let age = file.metadata().and_then(|metadata| metadata.modified()).map(|time| time.elapsed());
            if matches!(age, Ok(Ok(age)) if age > ABANDONED_AFTER)
                && file.path().extension().is_some_and(|extension| extension == STAGED)
            {
                let _ = fs::remove_file(file.path());
            }
        }
    }
}

fn staged_name() -> String {
    format!("{}.{STAGED}", sys::random_uuid().simple())
}

/// Makes the changes to a directory's list of files survive a power failure.
pub(super) fn sync(directory: &Path) -> Result<(), StoreError> {
    platform::sync_directory(directory).map_err(|error| errors::io("sync", directory, error))
}

/// A complete file under a temporary name. Nobody can see a file half written this way.
pub(super) struct Staged {
    file: File,
    name: StagedName,
}

/// The name of a [`Staged`] file, which is deleted on drop.
pub(super) struct StagedName(PathBuf);

impl Staged {
    /// Creates the file in `directory`, with the permissions of `root`.
    pub(super) fn new(directory: &Path, root: &Path, contents: &[u8]) -> Result<Self, StoreError> {
        let path = directory.join(staged_name());
        let mut file = platform::create_private_file(&path)
            .map_err(|error| errors::io("create a file in", directory, error))?;
        let name = StagedName(path);
        let written = fs::metadata(root)
            .and_then(|root| platform::copy_access(&root, &name.0))
            .and_then(|()| file.write_all(contents));
        written.map_err(|error| errors::io("write", &name.0, error))?;
        Ok(Self { file, name })
    }

    pub(super) fn path(&self) -> &Path {
        &self.name.0
    }

    /// Syncs the file and closes it, so that any number of files can wait for their names.
    pub(super) fn sync(self) -> Result<StagedName, StoreError> {
        self.file.sync_all().map_err(|error| errors::io("sync", &self.name.0, error))?;
        Ok(self.name)
    }

    /// Locks the file, for as long as the returned descriptor is open.
    pub(super) fn lock(&self) -> Result<File, StoreError> {
        let locked = self.file.try_lock().map_err(io::Error::from).and_then(|()| self.file.try_clone());
        locked.map_err(|error| errors::io("lock", &self.name.0, error))
    }

    pub(super) fn link_unless_exists(self, name: &Path) -> Result<(), StoreError> {
        self.name.link_unless_exists(name)
    }

    pub(super) fn replace(self, name: &Path) -> Result<(), StoreError> {
        self.name.replace(name)
    }
}

impl StagedName {
    /// Gives the file its name, unless another process was faster. A rename would replace that process's file.
    fn link_unless_exists(self, name: &Path) -> Result<(), StoreError> {
        match fs::hard_link(&self.0, name) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(errors::io("create", name, error)),
            _ => Ok(()),
        }
    }

    pub(super) fn replace(self, name: &Path) -> Result<(), StoreError> {
        fs::rename(&self.0, name).map_err(|error| errors::replaceable_io("replace", name, error))
    }
}

impl Drop for StagedName {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}
