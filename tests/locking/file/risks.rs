//! A directory on a network file system or in a `PrivateTmp` is rejected, and the directories of a container are not.
//!
//! bindfs stands in for other FUSE file systems, whose names it can take.

use distlock::{
    LockError, LockManager, Risk,
    diagnosis::{CheckState, CheckSubject},
};
use test_support::TempDir;

use super::{builder, child, connect, open};
use crate::events::recorder::Recorder;

const PRIVATE_TMP: &str =
    "mkdir -p systemd-private-0a1b-shop.service-XyZ/tmp; mount --bind systemd-private-*/tmp locks";

/// A lock directory that is a mount point.
struct Mounted(TempDir);

impl Mounted {
    fn by(script: &str) -> Self {
        let directory = TempDir::new();
        child::shell(directory.path(), &format!("umask 077; mkdir locks disk; {script}"));
        Self(directory)
    }

    fn as_fuse(name: &str) -> Self {
        Self::by(&format!("bindfs --no-allow-other -o subtype={name} disk locks"))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        child::shell(self.0.path(), "umount --lazy locks");
    }
}

async fn file_system_check(locks: &LockManager) -> (CheckState, String) {
    let diagnosis = locks.diagnose().await;
    let check = diagnosis.servers[0].check(CheckSubject::FileSystem).unwrap_or_else(|| panic!("{diagnosis}"));
    (check.state, check.finding.clone())
}

async fn assert_rejected_unless_accepted(directory: &TempDir, remedy: &str, risk: Risk, name: &str) {
    let assert_remedy_comes_first = |message: &str| {
        let (_, rest) = message.split_once(remedy).unwrap_or_else(|| panic!("{message}"));
        assert!(rest.contains("`accept_risk=") && rest.contains(name), "{message}");
    };
    let lazy = builder(directory).build().unwrap();
    for error in [
        builder(directory).connect().await.unwrap_err(),
        builder(directory).accept_risk(Risk::Eviction).connect().await.unwrap_err(),
        LockManager::builder().store(open(directory)).connect().await.unwrap_err(),
        lazy.lock("k").acquire().await.unwrap_err(),
        lazy.lock("k").fenced().acquire().await.unwrap_err(),
    ] {
        assert!(matches!(error, LockError::Config { .. }), "{error:?}");
        assert_remedy_comes_first(&error.to_string());
    }
    let (state, finding) = file_system_check(&lazy).await;
    assert_eq!(state, CheckState::Broken, "{finding}");
    assert_remedy_comes_first(&finding);
    assert_eq!(directory.locks().read_dir().unwrap().count(), 0);

    let (recorder, guard) = Recorder::start();
    builder(directory).accept_risk(risk).connect().await.unwrap().lock("k").run(async {}).await.unwrap();
    let url = format!("{}?accept_risk={name}", directory.lock_url());
    let locks = builder(directory).url(url).connect().await.unwrap();
    let warnings = recorder.events("unsafe lock directory");
    assert!(warnings.is_empty(), "{warnings:?}");
    drop(guard);
    let (state, finding) = file_system_check(&locks).await;
    assert!(state == CheckState::Weak && finding.contains(remedy), "{state}: {finding}");

    let _held = locks.lock("k").acquire().await.unwrap();
    let observer = builder(directory).observer().connect().await.unwrap();
    assert!(observer.inspect("k").await.unwrap().is_some());
}

#[tokio::test]
#[ignore = "needs FUSE in a user namespace"]
async fn a_network_file_system_is_rejected() {
    if child::has_own_mounts("risks::a_network_file_system_is_rejected") {
        let (mounted, risk) = (Mounted::as_fuse("sshfs"), Risk::NetworkFileSystem);
        assert_rejected_unless_accepted(&mounted.0, "use a local disk", risk, "network_file_system").await;
    }
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn a_private_tmp_is_rejected() {
    if child::has_own_mounts("risks::a_private_tmp_is_rejected") {
        let (mounted, remedy) = (Mounted::by(PRIVATE_TMP), "use a directory outside /tmp");
        assert_rejected_unless_accepted(&mounted.0, remedy, Risk::PrivateTmp, "private_tmp").await;
    }
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn a_lazy_manager_works_once_the_directory_is_on_a_local_file_system() {
    if !child::has_own_mounts("risks::a_lazy_manager_works_once_the_directory_is_on_a_local_file_system") {
        return;
    }
    let mounted = Mounted::by(&format!("mount --bind disk locks; {PRIVATE_TMP}"));
    let locks = builder(&mounted.0).build().unwrap();
    locks.lock("k").acquire().await.unwrap_err();
    child::shell(mounted.0.path(), "umount locks");
    locks.lock("k").run(async {}).await.unwrap();
}

#[tokio::test]
#[ignore = "needs FUSE in a user namespace"]
async fn the_directories_of_a_container_need_no_option() {
    if !child::has_own_mounts("risks::the_directories_of_a_container_need_no_option") {
        return;
    }
    // An overlay cannot have its upper directory on another overlay, where this test may run.
    let overlay = "mount -t tmpfs tmpfs disk; mkdir disk/lower disk/upper disk/work
                   mount -t overlay overlay -o userxattr,lowerdir=disk/lower,upperdir=disk/upper,workdir=disk/work locks
                   umount --lazy disk";
    let mounts = [overlay, "mount --bind disk locks", "mount -t tmpfs tmpfs locks"].map(Mounted::by);
    // Rootless Podman's root, and a bind mount of Docker Desktop.
    for mounted in mounts.into_iter().chain(["fuse-overlayfs", "grpcfuse"].map(Mounted::as_fuse)) {
        connect(&mounted.0).await.lock("k").run(async {}).await.unwrap();
    }
}
