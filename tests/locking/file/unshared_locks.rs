//! Where two processes do not share their file locks, a live holder's presence file looks unlocked. That is no proof.
//!
//! bindfs shows a directory through FUSE, with the same inode numbers and separate file locks. `strace` turns `flock`
//! into a call that succeeds and does nothing.

use std::{env, fs, process::Command};

use test_support::TempDir;

use super::{
    child, connect,
    takeover::{Process, is_busy, presence_files},
};

/// A directory `disk`, which also appears at `view` and `other_view` through FUSE.
struct Views(TempDir);

impl Views {
    fn new() -> Self {
        let directory = TempDir::new();
        let script = "mkdir disk view other_view
                      bindfs --no-allow-other disk view
                      bindfs --no-allow-other disk other_view";
        child::shell(directory.path(), script);
        Self(directory)
    }

    fn url(&self, place: &str) -> String {
        format!("file://{}/{place}/locks", self.0.path().display())
    }
}

impl Drop for Views {
    fn drop(&mut self) {
        child::shell(self.0.path(), "umount --lazy view other_view");
    }
}

fn plain() -> Command {
    Command::new(env::current_exe().unwrap())
}

fn traced(directory: &TempDir, expression: &str) -> Command {
    let mut command = Command::new("strace");
    command.args(["-f", "-e", expression, "-o"]).arg(directory.path().join("trace"));
    command.arg(env::current_exe().unwrap());
    command
}

fn without_flock(directory: &TempDir) -> Command {
    traced(directory, "inject=flock:retval=0")
}

fn assert_live_holder_keeps_its_key(holder: &str, caller: &str) {
    let views = Views::new();
    let _holder = Process::holding_at(plain(), &views.url(holder), "lock");
    // bindfs drops the time that the holder sets. The caller would delete the file as unneeded, and so find no proof.
    child::shell(views.0.path(), "find disk -path '*/alive/*' -exec touch -d tomorrow {} +");
    assert!(Process::finds_key_busy(plain(), &views.url(caller)), "held in {holder}, taken in {caller}");
}

#[test]
#[ignore = "needs FUSE in a user namespace"]
fn a_process_on_fuse_offers_no_proof() {
    if child::has_own_mounts("unshared_locks::a_process_on_fuse_offers_no_proof") {
        assert_live_holder_keeps_its_key("view", "disk");
        assert_live_holder_keeps_its_key("view", "other_view");
    }
}

#[test]
#[ignore = "needs FUSE in a user namespace"]
fn a_process_on_fuse_accepts_no_proof() {
    if child::has_own_mounts("unshared_locks::a_process_on_fuse_accepts_no_proof") {
        assert_live_holder_keeps_its_key("disk", "view");
    }
}

#[tokio::test]
async fn a_process_whose_file_is_not_locked_offers_no_proof() {
    let directory = TempDir::new();
    let _holder = Process::holding_at(without_flock(&directory), &directory.lock_url(), "lock");
    let files = presence_files(&directory);
    assert!(is_busy(&connect(&directory).await).await);
    assert!(files.is_empty(), "{files:?}");
}

#[test]
fn a_process_whose_file_is_not_locked_accepts_no_proof() {
    let directory = TempDir::new();
    let _holder = Process::holding_at(plain(), &directory.lock_url(), "lock");
    assert!(Process::finds_key_busy(without_flock(&directory), &directory.lock_url()));
}

#[test]
#[ignore = "needs user namespaces"]
fn containers_that_share_a_bind_mount_take_over_from_each_other() {
    let directory = TempDir::new();
    child::shell(directory.path(), "mkdir volume first second");
    let container = |place: &str| {
        let mut command = Command::new("unshare");
        let script = format!(r#"mount --bind volume {place} && exec "$0" "$@""#);
        command.args(["--map-root-user", "--mount", "sh", "-c", &script]);
        command.arg(env::current_exe().unwrap()).current_dir(directory.path());
        command
    };
    let holder = Process::holding_at(container("first"), "file:first/locks", "lock");
    assert!(Process::finds_key_busy(container("second"), "file:second/locks"));
    drop(holder);
    assert!(!Process::finds_key_busy(container("second"), "file:second/locks"));
}

#[test]
fn a_store_looks_its_mount_up_once() {
    let directory = TempDir::new();
    let _holder = Process::holding_at(plain(), &directory.lock_url(), "lock");
    assert!(Process::finds_key_busy(traced(&directory, "trace=?open,openat"), &directory.lock_url()));
    let trace = fs::read_to_string(directory.path().join("trace")).unwrap();
    // std also reads that file, on some systems, to count the cores. It does so before the test starts.
    let (_, of_store) = trace.split_once("distlock-version").unwrap();
    assert_eq!(of_store.matches("/proc/self/mountinfo").count(), 1);
}
