//! What the file store reads from `/proc` once: the boot ID and the directory's mount.
//!
//! Each child exits while it holds `k` with a fencing token. Its parent then expects a free key and a reservation.

use std::{env, fs, mem, process::Command};

use distlock::LockManager;
use test_support::TempDir;

use super::{
    Child, NO_DESCRIPTOR, Shortage, TIMEOUT, assert_transient, builder, open_to_child,
    start_background_thread,
};
use crate::every_store::fixture::Fixture;

async fn exit_as_holder(locks: LockManager) {
    mem::forget((locks.lock("k").fenced().wait(TIMEOUT).acquire().await.unwrap(), locks));
}

async fn assert_takeover_and_reservation(directory: &TempDir) {
    let names = fs::read_dir(directory.locks()).unwrap().map(|file| file.unwrap().file_name());
    let names: Vec<_> = names.collect();
    assert!(names.iter().any(|name| name.to_string_lossy().starts_with("fence-")), "{names:?}");
    let next = builder(&directory.lock_url()).connect().await.unwrap();
    next.lock("k").run(async {}).await.unwrap();
}

async fn run_child(name: &str) {
    let fixture = open_to_child(Fixture::file());
    let Fixture::File(directory, _) = &fixture else { unreachable!() };
    Child::unprivileged().run(&format!("{}::{name}", module_path!()), &directory.lock_url());
    assert_takeover_and_reservation(directory).await;
}

#[tokio::test]
async fn both_work_after_a_first_fenced_call_without_descriptors() {
    let Some(url) = Child::url() else {
        return run_child("both_work_after_a_first_fenced_call_without_descriptors").await;
    };
    start_background_thread();
    let locks = builder(&url).build().unwrap();
    let shortage = Shortage::of_descriptors(0);
    assert_transient(&locks.lock("first").fenced().run(async {}).await, NO_DESCRIPTOR);
    drop(shortage);
    exit_as_holder(locks).await;
}

/// That write fails to create the store's file in `alive/`, which a store normally retries only once a second.
#[tokio::test]
async fn both_work_immediately_after_a_first_write_without_descriptors() {
    let Some(url) = Child::url() else {
        return run_child("both_work_immediately_after_a_first_write_without_descriptors").await;
    };
    let locks = builder(&url).connect().await.unwrap();
    locks.inspect("first").await.unwrap();
    let shortage = Shortage::of_descriptors(0);
    assert_transient(&locks.lock("first").run(async {}).await, NO_DESCRIPTOR);
    drop(shortage);
    exit_as_holder(locks).await;
}

#[tokio::test]
async fn both_work_after_a_failed_read_of_one_file() {
    if let Some(url) = Child::url() {
        // `strace` fails the first read of each thread, and only the store's worker runs this call.
        let locks = builder(&url).build().unwrap();
        mem::forget(locks.lock("first").wait(TIMEOUT).acquire().await.unwrap());
        return exit_as_holder(locks).await;
    }
    for file in ["/proc/self/mountinfo", "/proc/sys/kernel/random/boot_id"] {
        for error in ["ENFILE", "ENOMEM"] {
            let directory = TempDir::new();
            let (mut strace, trace) = (Command::new("strace"), directory.path().join("trace"));
            strace.args(["-f", "-P", file, "-e", &format!("inject=openat:error={error}:when=1"), "-o"]);
            strace.arg(&trace).arg(env::current_exe().unwrap());
            let test = concat!(module_path!(), "::both_work_after_a_failed_read_of_one_file");
            Child(strace).run(test, &directory.lock_url());
            assert!(fs::read_to_string(trace).unwrap().contains("(INJECTED)"), "{file}");
            assert_takeover_and_reservation(&directory).await;
            // The lease that the child got right after the failure has ended with the child too.
            builder(&directory.lock_url()).build().unwrap().lock("first").run(async {}).await.unwrap();
        }
    }
}

/// A store's second `flock` tests its new file in `alive/`. An error there must not turn the takeover off.
#[tokio::test]
async fn both_work_after_a_failed_test_of_the_file_locks() {
    if let Some(url) = Child::url() {
        let locks = builder(&url).build().unwrap();
        locks.lock("first").run(async {}).await.unwrap();
        return exit_as_holder(locks).await;
    }
    let directory = TempDir::new();
    let (mut strace, trace) = (Command::new("strace"), directory.path().join("trace"));
    strace.args(["-f", "-e", "trace=flock", "-e", "inject=flock:error=ENOMEM:when=2", "-o"]);
    strace.arg(&trace).arg(env::current_exe().unwrap());
    let test = concat!(module_path!(), "::both_work_after_a_failed_test_of_the_file_locks");
    Child(strace).run(test, &directory.lock_url());
    let trace = fs::read_to_string(trace).unwrap();
    assert!(trace.lines().any(|call| call.contains("LOCK_SH") && call.contains("(INJECTED)")), "{trace}");
    assert_takeover_and_reservation(&directory).await;
}
