//! `distlock run` when it is out of descriptors or threads, or cannot read `/proc`.

use std::time::Duration;

use nix::sys::signal::Signal;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use test_support::eventually;

use crate::{
    process::assert_can_unshare,
    scene::{Job, Process, Scene, Store},
};

/// Lets a process open nothing more, and returns a function that ends the shortage.
fn take_descriptors_from(process: Process) -> impl FnOnce() {
    let (process, normal) = (Pid::from_raw(process.0), getrlimit(Resource::Nofile));
    prlimit(process, Resource::Nofile, Rlimit { current: Some(0), ..normal }).expect("a lower limit");
    move || _ = prlimit(process, Resource::Nofile, normal).expect("the process is still running")
}

#[tokio::test]
async fn a_thread_that_cannot_start_is_an_error_that_names_the_cause() {
    for store in [Store::Redis, Store::File] {
        // No thread can get such a stack. Unlike a limit on processes, this also applies to root, and lets helpers start.
        let script = format!("RUST_MIN_STACK={} distlock run k -- echo ran", 1_u64 << 60);
        let run = Scene::new(store).call(&script).await;
        assert_eq!((run.status, &*run.stdout), (69, ""), "{}", run.stderr);
        assert!(run.stderr.contains("failed to start the background thread"), "{}", run.stderr);
    }
}

#[tokio::test]
async fn looking_at_a_key_on_redis_needs_no_thread() {
    let script = format!("RUST_MIN_STACK={} distlock who k", 1_u64 << 60);
    let who = Scene::new(Store::Redis).call(&script).await;
    assert!(who.stderr.contains("looked for `lock:k`"), "{}", who.stderr);
}

#[tokio::test]
async fn every_limit_on_descriptors_gives_a_run_or_the_systems_error() {
    for store in [Store::Redis, Store::File] {
        // Below this, the dynamic loader fails.
        for limit in 5.. {
            let scene = Scene::new(store);
            let run = scene.call(&format!("ulimit -n {limit}; exec distlock run k -- echo ran")).await;
            if run.status == 0 {
                assert_eq!(run.stdout, "ran\n");
                break;
            }
            // `fcntl` reports an invalid argument if the limit is below the numbers of the inherited descriptors.
            let has_cause = ["(os error 24)", "(os error 22)"].iter().any(|cause| run.stderr.contains(cause));
            assert!(matches!(run.status, 69 | 74) && has_cause, "{limit}: {} {}", run.status, run.stderr);
        }
    }
}

/// A command with a child that ignores SIGTERM, and that only a list of the descendants reveals.
const WITH_STUBBORN_CHILD: &str = "echo $$ >command.pid; (trap '' TERM; exec setsid step child) & wait";

async fn start_with_stubborn_child(scene: &Scene, flags: &str) -> Job {
    scene.write("command", WITH_STUBBORN_CHILD);
    let line = format!("distlock run k --ttl 10m --grace 100ms {flags} -- command 2>messages");
    let job = scene.start_job(false, &line).await;
    scene.started("child").await;
    job
}

/// Takes the supervisor's descriptors, and lets `stop` end the command. Asserts that its child is never alive without the
/// lock, and returns the run's exit status.
async fn stop_during_shortage(flags: &str, stop: impl FnOnce(&Job)) -> i32 {
    let scene = Scene::new(Store::Redis);
    let job = start_with_stubborn_child(&scene, flags).await;
    let _never_ends = take_descriptors_from(scene.supervisor());
    stop(&job);
    scene.started("command").await.exited().await;
    scene.assert_freed("during the shortage").await;
    scene.job_status().await
}

#[tokio::test]
async fn after_sigterm_the_descendants_are_killed_without_a_spare_descriptor() {
    assert_eq!(stop_during_shortage("", |job| job.leader.signal(Signal::SIGTERM)).await, 143);
}

#[tokio::test]
async fn after_max_hold_the_descendants_are_killed_without_a_spare_descriptor() {
    assert_eq!(stop_during_shortage("--max-hold 10s", |_| ()).await, 74);
}

/// Like [`stop_during_shortage`], but the supervisor's reads of `/proc` fail. Many systems only let root attach `strace`.
async fn stop_while_reads_fail(flags: &str, stop: impl FnOnce(&Job)) -> i32 {
    let scene = Scene::new(Store::Redis);
    let job = start_with_stubborn_child(&scene, flags).await;
    let id = scene.supervisor().0;
    let fault = format!("-P /proc/{id}/task/{id}/children -e inject=read:error=ENOMEM");
    let _strace = scene
        .script(&format!("echo $$ >strace.pid; exec strace -o trace -p {id} {fault} 2>strace.log"))
        .spawn()
        .unwrap();
    eventually(crate::SOON, async || scene.read("strace.log").contains("attached")).await;
    stop(&job);
    scene.started("command").await.exited().await;
    // This is longer than a run waits for a process that has survived SIGKILL.
    assert!(!scene.next_run("4s", "during the shortage").await && scene.started("child").await.is_alive());
    let message = scene.line_of("messages").await;
    assert!(message.contains("failed to list") && message.contains("(os error 12)"), "{message}");

    scene.started("strace").await.signal(Signal::SIGTERM);
    scene.assert_freed("after the shortage").await;
    scene.job_status().await
}

#[tokio::test]
#[ignore = "needs root"]
async fn after_sigterm_the_lock_is_kept_while_the_descendants_cannot_be_listed() {
    assert_eq!(stop_while_reads_fail("", |job| job.leader.signal(Signal::SIGTERM)).await, 143);
}

#[tokio::test]
#[ignore = "needs root"]
async fn after_max_hold_the_lock_is_kept_while_the_descendants_cannot_be_listed() {
    assert_eq!(stop_while_reads_fail("--max-hold 10s", |_| ()).await, 74);
}

#[tokio::test]
async fn a_run_that_has_lost_proc_still_kills_the_descendants_and_ends() {
    assert_can_unshare().await;
    let scene = Scene::new(Store::Redis);
    // A user namespace may cover an inherited mount, but not remove it.
    scene.write("command", &format!("mount -t tmpfs none /proc || exit; {WITH_STUBBORN_CHILD}"));
    let job = scene.start_job(false, "unshare -Urm distlock run k --ttl 10m --grace 100ms -- command").await;
    scene.started("child").await;
    job.leader.signal(Signal::SIGTERM);
    scene.assert_freed("without /proc").await;
    assert_eq!(scene.job_status().await, 143);
}

/// Landlock denies opening a file, but not `stat`.
#[tokio::test]
async fn a_sandbox_that_denies_reading_proc_runs_the_command() {
    let sandbox = "strace -f -o trace -P /proc/thread-self/children -e inject=openat:error=EACCES";
    let scene = Scene::new(Store::File);
    let run = scene.call(&format!("{sandbox} distlock run k -- echo ran")).await;
    assert_eq!((run.status, &*run.stdout), (0, "ran\n"), "{}", run.stderr);
    assert!(scene.read("trace").contains("(INJECTED)"));
}

#[tokio::test]
async fn a_job_that_ends_during_a_shortage_is_recorded_afterwards() {
    let scene = Scene::new(Store::File);
    let job = "distlock run k --ttl 10m --once 1h -- step work";
    let _job = scene.start_job(false, job).await;
    let work = scene.started("work").await;
    let end_shortage = take_descriptors_from(scene.supervisor());
    scene.finish("work", 0);
    work.exited().await;
    // A slow host only makes the test see fewer retries.
    tokio::time::sleep(Duration::from_millis(500)).await;
    end_shortage();
    // The run syncs all file systems, which other tests may have filled.
    eventually(crate::BULK, async || scene.read("job.status").ends_with('\n')).await;
    assert_eq!(scene.job_status().await, 0);
    let again = scene.call("distlock run k --once 1h -- true").await;
    assert!(again.stderr.contains("already completed"), "{}", again.stderr);
}

#[tokio::test]
async fn a_failed_look_at_the_terminal_or_at_proc_does_not_start_the_command_in_a_weaker_mode() {
    // The wrapper looks first. The supervisor uses the same functions.
    for (file, fault) in [
        ("/dev/tty", "openat:error=ENFILE"),
        ("/proc/self", "?readlink,readlinkat:error=ENOMEM"),
        ("/proc/thread-self/children", "openat:error=ENFILE"),
    ] {
        let script = format!("strace -f -o trace -P {file} -e 'inject={fault}' distlock run k -- echo ran");
        let run = Scene::new(Store::File).call(&script).await;
        assert_eq!((run.status, &*run.stdout), (74, ""), "{file}: {}", run.stderr);
        assert!(run.stderr.contains("os error"), "{file}: {}", run.stderr);
    }
}
