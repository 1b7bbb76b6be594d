//! The errors of the file store.

use std::{io, path::Path, time::Duration};

use super::platform;
use crate::{
    types::error::{StoreError, StoreErrorKind},
    util::shortage,
};

const IN_USE: &str = "; another program, such as a virus scanner, may have the file open";

/// Converts an I/O error. `action` is a verb, such as `open`.
pub(super) fn io(action: &str, path: &Path, error: io::Error) -> StoreError {
    use io::ErrorKind as Io;
    let (kind, advice) = match error.kind() {
        Io::PermissionDenied => {
            let owner = path.ancestors().find_map(platform::describe_owner);
            (StoreErrorKind::Refused, owner.map(|owner| format!("; {owner}")).unwrap_or_default())
        }
        Io::ReadOnlyFilesystem => {
            (StoreErrorKind::Refused, "; put the lock directory on a writable file system".to_owned())
        }
        Io::StorageFull | Io::QuotaExceeded | Io::FileTooLarge => (
            StoreErrorKind::Unavailable,
            "; free some disk space, or raise the quota or the file size limit".to_owned(),
        ),
        Io::NotFound => (
            StoreErrorKind::Unavailable,
            "; the lock directory was deleted or unmounted, so restore it or restart this process".to_owned(),
        ),
        Io::NotADirectory => (StoreErrorKind::Unfit, "; a `file://` URL must specify a directory".to_owned()),
        Io::Unsupported => (
            StoreErrorKind::Unfit,
            "; put the lock directory on a local file system that supports file locks and hard links"
                .to_owned(),
        ),
        _ if platform::is_in_use(&error) => (StoreErrorKind::Unavailable, IN_USE.to_owned()),
        _ => (StoreErrorKind::Unavailable, String::new()),
    };
    with_cause(kind, action, path, error, &advice)
}

/// Like [`io()`], for a file that gets replaced or deleted, such as a completion record.
pub(super) fn replaceable_io(action: &str, path: &Path, error: io::Error) -> StoreError {
    if platform::may_be_in_use(&error) {
        return with_cause(StoreErrorKind::Unavailable, action, path, error, IN_USE);
    }
    io(action, path, error)
}

fn with_cause(kind: StoreErrorKind, action: &str, path: &Path, error: io::Error, advice: &str) -> StoreError {
    StoreError::new(kind, format!("failed to {action} `{}`: {error}{advice}", path.display()))
        .with_source(error)
}

fn io_kind(error: &StoreError) -> Option<io::ErrorKind> {
    error.cause().map(io::Error::kind)
}

pub(super) fn is_disk_full(error: &StoreError) -> bool {
    matches!(io_kind(error), Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}

pub(super) fn is_not_found(error: &StoreError) -> bool {
    io_kind(error) == Some(io::ErrorKind::NotFound)
}

pub(super) fn is_damaged(error: &StoreError) -> bool {
    error.kind() == StoreErrorKind::Nonsense
}

pub(super) fn is_in_use(error: &StoreError) -> bool {
    error.cause().is_some_and(platform::is_in_use)
}

pub(super) fn may_be_in_use(error: &StoreError) -> bool {
    error.cause().is_some_and(platform::may_be_in_use)
}

pub(super) fn is_out_of_descriptors(error: &StoreError) -> bool {
    error.cause().is_some_and(shortage::is_out_of_descriptors)
}

pub(super) fn is_shortage(error: &StoreError) -> bool {
    error.cause().is_some_and(shortage::is_shortage)
}

/// Adds the fix to an error about permissions in the lock directory `root`.
pub(super) fn with_access_advice(error: StoreError, root: &Path) -> StoreError {
    if io_kind(&error) != Some(io::ErrorKind::PermissionDenied) {
        return error;
    }
    let advice = match root.try_exists() {
        _ if !cfg!(unix) => if_only_locks("give this user access to everything in it"),
        Ok(true) => {
            let change = format!(
                "change its permissions: for one user, run `sudo chown -R USER {path} && sudo chmod -R u+rwX {path}`; \
                 for several users, {}",
                how_to_share(root),
                path = shell_word(root),
            );
            format!("run as the owner of the lock directory, or {}", if_only_locks(&change))
        }
        Ok(false) => {
            format!("create the lock directory with `sudo install -d -m 700 -o USER {}`", shell_word(root))
        }
        Err(_) => "keep the locks elsewhere, or let this user enter that directory if it has nothing private"
            .to_owned(),
    };
    error.with_advice(&advice)
}

/// Restricts the advice for a recursive change, which could break another program or expose its secrets.
pub(super) fn if_only_locks(change: &str) -> String {
    format!(
        "if the directory has nothing but locks, {change}; otherwise use a separate directory for the locks"
    )
}

/// The commands are recursive, because each file has copied the directory's permissions when it was created.
pub(super) fn how_to_share(root: &Path) -> String {
    format!(
        "add all users and the directory's owner to one group, and run `sudo chgrp -R GROUP {path} && sudo chmod \
         -R ug+rwX {path}`",
        path = shell_word(root)
    )
}

/// Quotes a path for a shell. Symbolic links are resolved, because `chown -R` does not follow them.
pub(super) fn shell_word(path: &Path) -> String {
    let resolved = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    format!("'{}'", resolved.to_string_lossy().replace('\'', r"'\''"))
}

pub(super) fn missing_parent(directory: &Path) -> StoreError {
    let detail = format!(
        "failed to create the lock directory `{}`, because its parent does not exist; check the path, or \
         create the parent",
        directory.display()
    );
    StoreError::new(StoreErrorKind::Unfit, detail)
}

pub(super) fn missing_directory(directory: &Path) -> StoreError {
    let detail = format!(
        "the lock directory `{}` does not exist; check the path (the first lock creates the directory)",
        directory.display()
    );
    StoreError::new(StoreErrorKind::Unreachable, detail)
}

pub(super) fn dangling_link(directory: &Path) -> StoreError {
    let detail = format!(
        "the lock directory `{}` is a symbolic link to a directory that does not exist; create that directory, or \
         correct the link",
        directory.display()
    );
    StoreError::new(StoreErrorKind::Unfit, detail)
}

pub(super) fn foreign_file(path: &Path) -> StoreError {
    let detail = format!(
        "`{}` is in the way of the lock files, and distlock did not create it; use a separate directory for locks",
        path.display()
    );
    StoreError::new(StoreErrorKind::Unfit, detail)
}

pub(super) fn unsafe_file_system(directory: &Path, reason: &str) -> StoreError {
    StoreError::new(
        StoreErrorKind::Unfit,
        format!("cannot keep locks in `{}`: {reason}", directory.display()),
    )
}

pub(super) fn damaged_shard(path: &Path) -> StoreError {
    damaged(
        path,
        "so distlock cannot tell who holds its keys; to reset it, wait for your longest TTL and then delete \
         the file",
    )
}

pub(super) fn damaged_record(path: &Path) -> StoreError {
    damaged(
        path,
        "so distlock cannot tell whether its work has completed; run `distlock forget KEY` or delete the file to \
         let the work run again",
    )
    .without_intact_record()
}

pub(super) fn damaged_version(path: &Path) -> StoreError {
    damaged(
        path,
        "so the format of the lock directory is unknown; delete the file, and distlock creates it again",
    )
}

fn damaged(path: &Path, consequence: &str) -> StoreError {
    let detail = format!("the file `{}` is damaged, {consequence}", path.display());
    StoreError::new(StoreErrorKind::Nonsense, detail).unsent()
}

pub(super) fn newer_format(path: &Path, version: u64) -> StoreError {
    let detail = format!(
        "the file `{}` has format version {version}, which a newer distlock wrote; upgrade distlock in this \
         program",
        path.display()
    );
    StoreError::new(StoreErrorKind::Unfit, detail)
}

pub(super) fn locked(path: &Path, timeout: Duration) -> StoreError {
    let cause = if cfg!(windows) {
        "a suspended process, a virus scanner or a backup program; find that process with Resource Monitor"
    } else {
        "a process that was stopped or forked in the middle of an operation; find that process with `lsof`"
    };
    let detail = format!(
        "the file `{}` has been locked for {timeout:?}, probably by {cause}, and resume or kill it",
        path.display()
    );
    StoreError::new(StoreErrorKind::TimedOut, detail).unsent()
}

pub(super) fn stalled(directory: &Path) -> StoreError {
    let detail = format!(
        "the file system of `{}` did not respond within the timeout; check the disk, or increase \
         response_timeout",
        directory.display()
    );
    StoreError::new(StoreErrorKind::TimedOut, detail)
}
