//! Checks the lock directory, for `connect` and `doctor`.

use std::{
    fs::File,
    io::ErrorKind,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use super::{
    directory::{Directory, Staged},
    errors,
    mounts::{self, Location, Mount},
    platform,
    presence::{self, Obstacle},
    records,
    shard::{Access, Shard},
};
use crate::{
    store::{Check, CheckState, CheckSubject, Risk},
    types::error::StoreError,
};

/// Where the locks are, and whom they exclude.
pub(super) struct Scope {
    /// The directory, with symbolic links resolved.
    pub(super) path: PathBuf,
    pub(super) file_system: Option<String>,
    /// The risk behind the file system's finding, if a store rejects that risk by default.
    pub(super) risk: Option<Risk>,
    /// The findings that put mutual exclusion at risk.
    pub(super) weaknesses: Vec<Check>,
}

impl Scope {
    pub(super) fn of(Location { path, mount }: &Location) -> Self {
        let mut weaknesses = Vec::new();
        if let Some(finding) = mount.as_ref().and_then(Mount::finding) {
            weaknesses.push(Check::new(CheckSubject::FileSystem, CheckState::Weak, finding));
        }
        if platform::is_world_writable(path) {
            let finding = "every user can write to the directory, and so can break its locks; use a separate \
                           directory with mode 700, or 2770 for a group";
            weaknesses.push(Check::new(CheckSubject::Directory, CheckState::Weak, finding));
        }
        let file_system = mount.as_ref().map(|mount| mount.file_system.clone());
        Self { path: path.clone(), file_system, risk: mount.as_ref().and_then(Mount::risk), weaknesses }
    }
}

/// Runs all checks. The only changes are temporary files, which show whether this user can write.
pub(super) fn diagnose(directory: &Directory, timeout: Duration) -> Vec<Check> {
    let broken = |subject, error| {
        Check::new(
            subject,
            CheckState::Broken,
            errors::with_access_advice(error, &directory.root).to_string(),
        )
    };
    let (access, has_effective_locks) = match check_access(directory) {
        Ok((finding, has_effective_locks)) => {
            (Check::new(CheckSubject::Directory, CheckState::Ok, finding), has_effective_locks)
        }
        Err(error) => return vec![broken(CheckSubject::Directory, error)],
    };
    // The directory may not exist yet, so the store must not remember this lookup.
    let location = match Location::of(&directory.root) {
        Ok(location) => location,
        Err(error) => return vec![broken(CheckSubject::FileSystem, error)],
    };
    let Scope { path, file_system, risk, weaknesses: mut checks } = Scope::of(&location);
    if let Some((risk, check)) =
        risk.zip(checks.iter_mut().find(|check| check.subject == CheckSubject::FileSystem))
    {
        directory.risks.apply(risk, check);
    }
    #[cfg(unix)]
    if checks.iter().all(|check| check.subject != CheckSubject::Directory) {
        let problems = [super::sharing::problem_of(directory), super::sharing::exposure_of(directory)];
        let weak = |problem| Check::new(CheckSubject::Directory, CheckState::Weak, problem);
        checks.extend(problems.into_iter().flatten().map(weak));
    }
    let scope = format!("locks exclude the processes of this machine that use `{}`", path.display());
    let (state, place) = match &file_system {
        Some(name) if mounts::is_temporary(&path) => {
            (CheckState::Ok, format!(", on {name}, except systemd services with PrivateTmp"))
        }
        Some(name) => (CheckState::Ok, format!(", on {name}")),
        None => (CheckState::Unknown, "; check that it is on a local disk".to_owned()),
    };
    let scope = Check::new(CheckSubject::FileSystem, state, scope + &place);
    for passed in [scope, access] {
        if checks.iter().all(|check| check.subject != passed.subject) {
            checks.insert(0, passed);
        }
    }
    if file_system.as_deref().is_some_and(mounts::is_in_memory) {
        let finding = "the directory is in memory, so a reboot deletes its completion records; use a directory on \
                       a disk if you use `once`";
        checks.push(Check::new(CheckSubject::Persistence, CheckState::Weak, finding));
    }
    let takeover = check_takeover(&location, has_effective_locks);
    checks.push(takeover.unwrap_or_else(|error| broken(CheckSubject::Takeover, error)));
    let deadline = Instant::now() + timeout;
    let failures = (0..=u8::MAX).filter_map(|number| check_shard(directory, number, deadline, timeout).err());
    checks.extend(failures.map(|error| broken(CheckSubject::Files, error)));
    let (failures, has_read_all) = check_records(directory, deadline);
    checks.extend(failures.into_iter().map(|error| broken(CheckSubject::Files, error)));
    if checks.iter().all(|check| check.subject != CheckSubject::Files) {
        let (state, records) = if has_read_all {
            (CheckState::Ok, "all completion records are intact")
        } else {
            (
                CheckState::Unknown,
                "`distlock ls --done` checks the completion records, which took too long here",
            )
        };
        let finding = format!("all lease files are intact and writable, and {records}");
        checks.push(Check::new(CheckSubject::Files, state, finding));
    }
    checks
}

fn check_takeover(location: &Location, has_effective_locks: bool) -> Result<Check, StoreError> {
    let obstacle = Obstacle::at(location)?.or((!has_effective_locks).then_some(Obstacle::IneffectiveLocks));
    let (state, finding) = match obstacle {
        Some(obstacle) => (CheckState::Weak, obstacle.to_string()),
        None => (CheckState::Ok, "the locks of a dead process are free at once".to_owned()),
    };
    Ok(Check::new(CheckSubject::Takeover, state, finding))
}

/// Reads the completion records until `deadline`. Returns each shard's first error, and whether the time was enough.
fn check_records(directory: &Directory, deadline: Instant) -> (Vec<StoreError>, bool) {
    let mut failures = Vec::new();
    for shard in 0..=u8::MAX {
        if Instant::now() >= deadline {
            return (failures, false);
        }
        let files = records::files_in(&directory.records(shard));
        let read = files.and_then(|files| files.iter().try_for_each(|file| records::read(file).map(drop)));
        failures.extend(read.err());
    }
    (failures, true)
}

/// Returns the finding, and whether a file lock has any effect.
fn check_access(directory: &Directory) -> Result<(&'static str, bool), StoreError> {
    directory.check_version()?;
    let (place, finding) = if directory.root.is_dir() {
        (&*directory.root, "this user can create and lock files in the directory")
    } else if directory.root.is_symlink() {
        return Err(errors::dangling_link(&directory.root));
    } else {
        let parent = directory.root.parent().filter(|parent| parent.is_dir());
        let parent = parent.ok_or_else(|| errors::missing_parent(&directory.root))?;
        (parent, "the directory does not exist yet, and the first lock creates it")
    };
    let staged = Staged::new(place, place, b"doctor")?;
    let _locked = staged.lock()?;
    for subdirectory in directory.subdirectories() {
        Staged::new(&subdirectory, place, b"doctor")?;
    }
    Ok((finding, presence::is_locked(staged.path())?))
}

fn check_shard(
    directory: &Directory,
    number: u8,
    deadline: Instant,
    timeout: Duration,
) -> Result<(), StoreError> {
    let path = directory.shard(number);
    match File::options().write(true).open(&path) {
        Ok(_) => {}
        Err(error) if platform::is_in_use(&error) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(errors::io("open", &path, error)),
    }
    // A shard that is merely in use gets a few attempts, even if another one has used up the time.
    let mut attempts = 0;
    while Shard::try_lock(directory, number, Access::Read)?.is_none() {
        attempts += 1;
        if attempts > 10 && Instant::now() >= deadline {
            return Err(errors::locked(&path, timeout));
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
