//! `distlock run` resumes a stopped command that is told to exit, so that the command does not keep its lock forever.

use futures_util::future::join_all;
use nix::sys::signal::Signal;

use crate::scene::{Scene, Store};

/// Ways to run step `a`. The TTL and the grace period outlast the test, so only the signal can free the key.
const RUNS: [&str; 3] = ["-- step a", "-- distlock run inner -- step a", "-- sh -c 'step a; true'"];

/// Asserts that the key is freed for each of [`RUNS`]. `interrupt` returns the caller's handle, because
/// dropping it kills the caller.
async fn assert_each_run_ends<Caller>(interrupt: impl AsyncFn(&Scene, &str) -> Caller) {
    let outcomes = join_all(RUNS.map(async |run| {
        let scene = Scene::new(Store::Redis);
        let _caller = interrupt(&scene, &format!("distlock run k --ttl 10m --grace 5m {run}")).await;
        (run, scene.next_run("15s", run).await)
    }))
    .await;
    assert_eq!(outcomes, RUNS.map(|run| (run, true)), "whether the key was freed");
}

/// Stops the step alone, as nano and top do when they suspend themselves.
async fn stop_step(scene: &Scene) {
    let step = scene.started("a").await;
    step.signal(Signal::SIGSTOP);
    step.stopped().await;
}

#[tokio::test]
async fn a_hangup_ends_a_stopped_command_and_frees_its_key() {
    assert_each_run_ends(async |scene, line| {
        // As under `ssh -t`, the run leads the session, so the kernel signals no other process.
        let terminal = scene.type_in_bash(&format!("exec {line}")).await;
        stop_step(scene).await;
        terminal.0.hang_up()
    })
    .await;
}

#[tokio::test]
async fn sigterm_and_sigcont_end_a_stopped_command_and_free_its_key() {
    assert_each_run_ends(async |scene, line| {
        let job = scene.start_job(false, line).await;
        stop_step(scene).await;
        job.leader.signal(Signal::SIGTERM);
        job.leader.signal(Signal::SIGCONT);
        job
    })
    .await;
}

#[tokio::test]
async fn sigterm_and_sigcont_end_a_suspended_job_and_free_its_key() {
    assert_each_run_ends(async |scene, line| {
        let mut job = scene.start_job(true, line).await;
        let step = scene.started("a").await;
        job.terminal.as_mut().unwrap().suspend().await;
        step.stopped().await;
        job.leader.signal(Signal::SIGTERM);
        job.leader.signal(Signal::SIGCONT);
        job
    })
    .await;
}
