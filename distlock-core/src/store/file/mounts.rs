//! Finds the file system of a directory, and knows which file systems are unsuitable for locks.

use std::{
    fs,
    path::{Component, Path, Prefix},
};

/// File systems on which locks may not exclude the other processes that see the same files.
const REMOTE: [&str; 16] = [
    "9p",
    "afs",
    "ceph",
    "cifs",
    "drvfs",
    "fakeowner",
    "gfs2",
    "lustre",
    "nfs",
    "nfs4",
    "ocfs2",
    "prl_fs",
    "smb",
    "smb3",
    "vboxsf",
    "virtiofs",
];

/// Returns the type of the file system that has this canonical path, such as `ext4`, if the system reports it.
pub(super) fn file_system_of(path: &Path) -> Option<String> {
    if let Some(Component::Prefix(prefix)) = path.components().next() {
        return matches!(prefix.kind(), Prefix::UNC(..) | Prefix::VerbatimUNC(..)).then(|| "smb".to_owned());
    }
    let mounts = fs::read("/proc/self/mounts").ok()?;
    find(&String::from_utf8_lossy(&mounts), path).map(str::to_owned)
}

fn find<'a>(mounts: &'a str, path: &Path) -> Option<&'a str> {
    let candidates = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let mount_point = fields.next()?.replace(r"\040", " ").replace(r"\134", r"\");
        path.starts_with(&mount_point).then_some((mount_point.len(), fields.next()?))
    });
    // Of several mounts at one place, this returns the last, which hides the others.
    candidates.max_by_key(|(depth, _)| *depth).map(|(_, file_system)| file_system)
}

/// Explains why a file system may not give mutual exclusion, if there is a reason.
pub(super) fn risk_of(file_system: &str) -> Option<String> {
    if ["overlay", "aufs", "fuse.fuse-overlayfs"].contains(&file_system) {
        Some(format!(
            "the directory is on a container's private file system ({file_system}), so its locks do not exclude \
             other containers; mount the same volume in each container"
        ))
    } else if REMOTE.contains(&file_system) || file_system.starts_with("fuse") {
        Some(format!(
            "the directory is on a network or virtual file system ({file_system}), where two processes may hold \
             the same lock; use a local disk or a named Docker volume, or Redis or PostgreSQL for several machines"
        ))
    } else {
        None
    }
}

pub(super) fn is_in_memory(file_system: &str) -> bool {
    ["tmpfs", "ramfs"].contains(&file_system)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "overlay / overlay rw,lowerdir=/a 0 0\n\
                          /dev/sda1 /data ext4 rw 0 0\n\
                          systemd-1 /data/my\\040share autofs rw 0 0\n\
                          nas:/export /data/my\\040share nfs4 rw 0 0\n\
                          grpcfuse /host fuse.grpcfuse rw 0 0\n";

    #[test]
    fn overlay_and_network_file_systems_are_risks() {
        for (path, file_system, risk) in [
            ("/database/locks", "overlay", Some("do not exclude other containers")),
            ("/data/locks", "ext4", None),
            ("/data/my share/locks", "nfs4", Some("two processes may hold the same lock")),
            ("/host", "fuse.grpcfuse", Some("two processes may hold the same lock")),
        ] {
            assert_eq!(find(MOUNTS, Path::new(path)), Some(file_system));
            let found = risk_of(file_system);
            assert_eq!(found.is_some(), risk.is_some(), "{path}");
            assert!(found.unwrap_or_default().contains(risk.unwrap_or_default()), "{path}");
        }
    }
}
