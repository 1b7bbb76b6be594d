//! Finds the file system of a directory, and knows which file systems are unsuitable for locks.
//!
//! A store looks its mount up once, in `/proc/self/mountinfo`, or with `statfs` on macOS.

use std::{
    fs, io,
    path::{Component, Path, PathBuf, Prefix},
};

use super::errors;
use crate::{store::Risk, types::error::StoreError, util::shortage::if_available};

/// File systems that several machines share. Linux reports a FUSE file system as `fuse.NAME`.
const NETWORK: [&str; 20] = [
    "afpfs",
    "afs",
    "ceph",
    "cifs",
    "fuse.ceph-fuse",
    "fuse.gcsfuse",
    "fuse.glusterfs",
    "fuse.juicefs",
    "fuse.rclone",
    "fuse.s3fs",
    "fuse.sshfs",
    "gfs2",
    "lustre",
    "nfs",
    "nfs4",
    "ocfs2",
    "smb",
    "smb3",
    "smbfs",
    "webdav",
];

/// File systems that show a host's directory to a virtual machine or a sandbox. An ordinary bind mount has such a type in
/// Docker Desktop or gVisor, so these only get a warning.
const VIRTUAL: [&str; 6] = ["9p", "drvfs", "fakeowner", "prl_fs", "vboxsf", "virtiofs"];

/// Where a lock directory really is.
pub(super) struct Location {
    /// The directory, with symbolic links resolved.
    pub(super) path: PathBuf,
    pub(super) mount: Option<Mount>,
}

impl Location {
    /// Finds the directory, or the place where it would be created.
    pub(super) fn of(root: &Path) -> Result<Self, StoreError> {
        let failed = |error| errors::io("find the file system of", root, error);
        let path = resolve(root).map_err(failed)?;
        Ok(Self { mount: Mount::of(&path).map_err(failed)?, path })
    }
}

/// Resolves the symbolic links of a directory, or those of its parent if the directory does not exist.
fn resolve(root: &Path) -> io::Result<PathBuf> {
    if let Some(path) = if_available(root.canonicalize())? {
        return Ok(path);
    }
    let Some((parent, name)) = root.parent().zip(root.file_name()) else { return Ok(root.to_owned()) };
    Ok(if_available(parent.canonicalize())?.map_or_else(|| root.to_owned(), |parent| parent.join(name)))
}

/// The mount that has a directory.
pub(super) struct Mount {
    /// The type, such as `ext4`.
    pub(super) file_system: String,
    /// Whether it is a network or FUSE file system, whose file locks may not reach other mounts of the same files.
    pub(super) is_remote: bool,
    /// Whether systemd has mounted it for one service with `PrivateTmp`.
    is_private_tmp: bool,
}

impl Mount {
    fn new(file_system: String) -> Self {
        // Linux has `fuse`, `fuseblk` and `fuse.NAME`, and macOS has `macfuse` and `osxfuse`.
        let name = &*file_system;
        let is_remote = NETWORK.contains(&name) || VIRTUAL.contains(&name) || name.contains("fuse");
        Self { file_system, is_remote, is_private_tmp: false }
    }

    /// Returns the mount that has this canonical path, if the system reports it.
    fn of(path: &Path) -> io::Result<Option<Self>> {
        if let Some(Component::Prefix(prefix)) = path.components().next() {
            let is_share = matches!(prefix.kind(), Prefix::UNC(..) | Prefix::VerbatimUNC(..));
            return Ok(is_share.then(|| Self::new("smb".to_owned())));
        }
        #[cfg(target_os = "macos")]
        if let Some(mount) = path.ancestors().find_map(Self::from_statfs) {
            return Ok(Some(mount));
        }
        let mountinfo = if_available(fs::read("/proc/self/mountinfo"))?;
        Ok(mountinfo.and_then(|mountinfo| Self::find(&String::from_utf8_lossy(&mountinfo), path)))
    }

    #[cfg(target_os = "macos")]
    fn from_statfs(path: &Path) -> Option<Self> {
        /// From `<sys/mount.h>`. rustix does not export it.
        const MNT_LOCAL: u32 = 0x1000;
        let status = rustix::fs::statfs(path).ok()?;
        let name = status.f_fstypename.into_iter().take_while(|&byte| byte != 0);
        let mut mount = Self::new(name.map(|byte| char::from(byte.cast_unsigned())).collect());
        mount.is_remote |= status.f_flags & MNT_LOCAL == 0;
        Some(mount)
    }

    fn find(mountinfo: &str, path: &Path) -> Option<Self> {
        let candidates = mountinfo.lines().filter_map(|line| {
            let mut fields = line.split(' ').skip(3);
            let is_private_tmp = fields.next()?.contains("/systemd-private-");
            let mount_point = fields.next()?.replace(r"\040", " ").replace(r"\134", r"\");
            let file_system = fields.skip_while(|field| *field != "-").nth(1)?.to_owned();
            path.starts_with(&mount_point)
                .then_some((mount_point.len(), Self { is_private_tmp, ..Self::new(file_system) }))
        });
        // Of several mounts at one place, this returns the last, which hides the others.
        candidates.max_by_key(|(depth, _)| *depth).map(|(_, mount)| mount)
    }

    /// Returns the risk for which a store rejects this mount. [`finding`](Self::finding) explains it.
    pub(super) fn risk(&self) -> Option<Risk> {
        if self.is_private_tmp {
            Some(Risk::PrivateTmp)
        } else {
            NETWORK.contains(&&*self.file_system).then_some(Risk::NetworkFileSystem)
        }
    }

    /// Explains why the mount may not give mutual exclusion, if there is a reason.
    pub(super) fn finding(&self) -> Option<String> {
        let file_system = &*self.file_system;
        if self.is_private_tmp {
            let risk = "the directory is private to this systemd service (PrivateTmp), so its locks do not exclude \
                        other processes that use the same path; use a directory outside /tmp and /var/tmp";
            Some(risk.to_owned())
        } else if ["overlay", "aufs", "fuse.fuse-overlayfs"].contains(&file_system) {
            Some(format!(
                "the directory is on a container's private file system ({file_system}), so its locks do not exclude \
                 other containers; mount the same volume in each container"
            ))
        } else if self.is_remote {
            Some(format!(
                "the directory is on a network or virtual file system ({file_system}), where two processes may hold \
                 the same lock; use a local disk or a named Docker volume, or Redis or PostgreSQL for several machines"
            ))
        } else {
            None
        }
    }
}

/// Returns whether a service with `PrivateTmp` has another directory at this path.
pub(super) fn is_temporary(path: &Path) -> bool {
    ["/tmp", "/var/tmp"].iter().any(|temporary| path.starts_with(temporary))
}

pub(super) fn is_in_memory(file_system: &str) -> bool {
    ["tmpfs", "ramfs"].contains(&file_system)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "1 0 0:30 / / rw - overlay overlay rw,lowerdir=/a\n\
                          2 1 8:1 / /data rw shared:1 - ext4 /dev/sda1 rw\n\
                          3 2 0:31 / /data/my\\040share rw shared:2 master:1 - autofs systemd-1 rw\n\
                          4 3 0:32 / /data/my\\040share rw - nfs4 nas:/export rw\n\
                          5 1 0:33 / /host rw - fuse.grpcfuse grpcfuse rw\n";

    #[test]
    fn overlay_and_network_file_systems_are_risks() {
        for (path, file_system, risk) in [
            ("/database/locks", "overlay", Some("do not exclude other containers")),
            ("/data/locks", "ext4", None),
            ("/data/my share/locks", "nfs4", Some("two processes may hold the same lock")),
            ("/host", "fuse.grpcfuse", Some("two processes may hold the same lock")),
        ] {
            let mount = Mount::find(MOUNTS, Path::new(path)).unwrap();
            assert_eq!(mount.file_system, file_system);
            assert_eq!(mount.is_remote, !["overlay", "ext4"].contains(&file_system));
            let found = mount.finding();
            assert_eq!(found.is_some(), risk.is_some(), "{path}");
            assert!(found.unwrap_or_default().contains(risk.unwrap_or_default()), "{path}");
        }
    }

    #[test]
    fn network_file_systems_are_rejected_and_those_of_containers_are_not() {
        let risk = |name: &str| Mount::new(name.to_owned()).risk();
        for name in ["nfs", "nfs4", "cifs", "smb3", "smbfs", "ceph", "fuse.sshfs"] {
            assert_eq!(risk(name), Some(Risk::NetworkFileSystem), "{name}");
        }
        for name in
            ["overlay", "fuse.fuse-overlayfs", "tmpfs", "virtiofs", "fakeowner", "fuse.grpcfuse", "9p"]
        {
            assert_eq!(risk(name), None, "{name}");
        }
    }
}
