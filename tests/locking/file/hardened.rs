//! The store under the seccomp filters of a hardened systemd unit.

use std::{
    env,
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    process::Command,
};

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use test_support::{NOBODY, TempDir, unprivileged, user_id};

use super::{SHARD_OF_K, child};

/// The environment variable with the child's settings.
const SETTINGS: &str = "DISTLOCK_CHILD_SETTINGS";
const NO_CHOWN: &str = "SystemCallFilter=~@privileged";
const NO_SETGID: &str = "RestrictSUIDSGID=yes";

/// Filters the system calls of the current thread, and of those that it starts.
pub(super) fn apply_requested_filters() {
    let apply = |rules: &[(i64, Vec<SeccompRule>)], action| {
        let (rules, architecture) = (rules.iter().cloned().collect(), env::consts::ARCH.try_into().unwrap());
        let filter = SeccompFilter::new(rules, SeccompAction::Allow, action, architecture).unwrap();
        seccompiler::apply_filter(&BpfProgram::try_from(filter).unwrap()).unwrap();
    };
    let settings = env::var(SETTINGS).unwrap_or_default();
    if settings.contains(NO_CHOWN) {
        let calls = [
            libc::SYS_fchown,
            libc::SYS_fchownat,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_chown,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_lchown,
        ];
        apply(&calls.map(|call| (call, Vec::new())), SeccompAction::KillProcess);
    }
    if settings.contains(NO_SETGID) {
        let with_setgid = |argument| {
            let condition = SeccompCondition::new(
                argument,
                SeccompCmpArgLen::Dword,
                SeccompCmpOp::MaskedEq(0o2000),
                0o2000,
            );
            vec![SeccompRule::new(vec![condition.unwrap()]).unwrap()]
        };
        let rules = [(libc::SYS_fchmod, with_setgid(1)), (libc::SYS_fchmodat, with_setgid(2))];
        apply(&rules, SeccompAction::Errno(libc::EPERM.unsigned_abs()));
    }
}

#[track_caller]
fn assert_runs(mut service: Command, settings: &[&str], directory: &TempDir) {
    service.env(SETTINGS, settings.join(" "));
    assert_eq!(child::lock(service, &directory.lock_url()), "ran");
}

/// Creates the lock directory. The owner and the group only apply if the tests run as root.
fn prepared(mode: u32, owner: u32, group: u32) -> TempDir {
    let directory = TempDir::new();
    fs::create_dir(directory.locks()).unwrap();
    if user_id() == 0 {
        chown(directory.locks(), Some(owner), Some(group)).unwrap();
    }
    fs::set_permissions(directory.locks(), Permissions::from_mode(mode)).unwrap();
    directory
}

#[test]
fn a_service_that_may_not_call_chown_creates_its_directory() {
    assert_runs(Command::new(child::program()), &[NO_CHOWN], &TempDir::new());
    let directory = TempDir::new();
    if user_id() == 0 {
        chown(directory.path(), Some(NOBODY), None).unwrap();
    }
    assert_runs(unprivileged(child::program()), &[NO_CHOWN], &directory);
}

#[test]
fn a_service_that_may_not_call_chown_uses_a_prepared_directory() {
    // `install -d -o USER`, which an error recommends, leaves the directory in root's group.
    for (mode, owner, group) in [(0o700, NOBODY, NOBODY), (0o700, NOBODY, 0), (0o2770, 0, NOBODY)] {
        assert_runs(unprivileged(child::program()), &[NO_CHOWN], &prepared(mode, owner, group));
    }
}

#[test]
fn a_service_that_may_not_set_the_setgid_bit_shares_its_files_with_the_group() {
    for settings in [&[NO_SETGID][..], &[NO_SETGID, NO_CHOWN]] {
        let directory = prepared(0o2770, 0, NOBODY);
        assert_runs(unprivileged(child::program()), settings, &directory);
        let [root, shards, shard] =
            ["", "shards", SHARD_OF_K].map(|name| fs::metadata(directory.locks().join(name)).unwrap());
        assert_eq!((shards.mode() & 0o777, shard.mode() & 0o777, shard.gid()), (0o770, 0o660, root.gid()));
    }
}

/// The subdirectories lack the setgid bit here, so only `chown` gives the files their group.
#[test]
#[ignore = "needs root"]
fn files_get_the_group_of_the_directory_if_that_is_a_supplementary_group() {
    const GROUP: u32 = 4242;
    let directory = prepared(0o2770, 0, GROUP);
    let mut service = Command::new("setpriv");
    service.args([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}"), format!("--groups={GROUP}")]);
    // That user may be unable to enter the checkout.
    service.arg("/proc/self/fd/0").stdin(fs::File::open(child::program()).unwrap());
    assert_runs(service, &[NO_SETGID], &directory);
    assert_eq!(fs::metadata(directory.locks().join(SHARD_OF_K)).unwrap().gid(), GROUP);
}
