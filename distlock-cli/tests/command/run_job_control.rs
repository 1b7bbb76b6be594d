//! `distlock run` leaves job control to the shell: prompts work as under `flock`, and a suspended job keeps its lock.

use futures_util::future::join_all;
use nix::sys::signal::Signal;
use test_support::{eventually, in_time};

use crate::{
    SOON,
    scene::{SHORT_TTL, Scene, Store},
};

#[tokio::test]
async fn a_pager_reads_keys_after_the_command_has_prompted() {
    let scene = Scene::new(Store::Redis);
    scene.write("work-after-prompt", "ask passphrase; step a");
    scene.write("pager", "after a; ask key; cat");
    let mut terminal =
        scene.type_in_bash("distlock run k -- work-after-prompt | pager; echo status $PIPESTATUS").await;
    terminal.answer("passphrase").await;
    terminal.answer("key").await;
    scene.assert_held("under the pager").await;
    scene.finish("a", 3);
    terminal.shows("status 3").await;
}

#[tokio::test]
async fn a_background_script_that_stops_for_input_keeps_the_lock_of_its_run() {
    let scene = Scene::new(Store::Redis);
    scene.write("deploy", &format!("distlock run k {SHORT_TTL} -- step a & after a; ask sure; wait $!"));
    let mut terminal = scene.type_in_bash("deploy &").await;
    terminal.shows("Stopped").await;
    scene.assert_held_past_the_ttl("stopped").await;
    terminal.press("fg; echo status $?\n").await;
    terminal.answer("sure").await;
    scene.finish("a", 3);
    terminal.shows("status 3").await;
}

#[tokio::test]
async fn a_script_can_prompt_after_its_background_run_has_prompted() {
    let scene = Scene::new(Store::Redis);
    scene.write("deploy", "distlock run k -- sh -c 'ask passphrase; step a' & after a; ask sure; wait $!");
    let mut terminal = scene.type_in_bash("deploy; echo status $?").await;
    terminal.answer("passphrase").await;
    terminal.answer("sure").await;
    scene.finish("a", 3);
    terminal.shows("status 3").await;
}

#[tokio::test]
async fn a_command_that_blocks_the_terminals_signals_can_prompt_and_be_interrupted() {
    let scene = Scene::new(Store::Redis);
    // Like `runuser`, this `flock` blocks the signals and waits for a child that does not block them.
    scene.write("blocks", r#"exec env --block-signal=TSTP,TTIN,TTOU flock other env --default-signal "$@""#);
    let line = "distlock run k --ttl 10m -- blocks sh -c 'ask first; ask second' | tee log";
    let mut terminal = scene.type_in_bash(line).await;
    terminal.answer("first").await;
    terminal.shows("second?").await;
    terminal.press("\x03").await;
    scene.assert_freed("interrupted").await;
}

#[tokio::test]
async fn two_runs_in_a_pipeline_prompt_one_after_the_other() {
    let scene = Scene::new(Store::Redis);
    // The data does not fit into the pipe, so the sender is still running at the second prompt.
    scene.write("send", "ask sender; echo; head -c 3000000 /dev/zero");
    scene.write("receive", "read -r; ask receiver; echo received $(wc -c)");
    let mut terminal = scene.type_in_bash("distlock run a -- send | distlock run b -- receive").await;
    terminal.answer("sender").await;
    terminal.answer("receiver").await;
    terminal.shows("received 3000000").await;
}

#[tokio::test]
async fn parallel_runs_under_xargs_all_set_the_terminals_mode() {
    let scene = Scene::new(Store::Redis);
    scene.write("set-mode", r#"stty echo </dev/tty && step "$1""#);
    let line = r"printf '%s\n' a b c | xargs -P 3 -I {} distlock run {} -- set-mode {}; echo status $?";
    let mut terminal = scene.type_in_bash(line).await;
    for name in ["a", "b", "c"] {
        scene.started(name).await;
    }
    for name in ["a", "b", "c"] {
        scene.finish(name, 0);
    }
    terminal.shows("status 0").await;
}

#[tokio::test]
async fn a_command_under_setsid_runs_under_the_lock_and_its_failure_is_not_recorded() {
    for has_terminal in [false, true] {
        let case = format!("terminal: {has_terminal}");
        let scene = Scene::new(Store::Redis);
        let _job = scene.start_job(has_terminal, "distlock run k --once 1h -- setsid step a").await;
        scene.started("a").await;
        scene.assert_held(&case).await;
        scene.finish("a", 1);
        assert_eq!(scene.job_status().await, 1, "{case}");
        assert_eq!(scene.call("distlock run k --once 1h -- echo ran").await.stdout, "ran\n", "{case}");
    }
}

#[tokio::test]
async fn a_suspended_job_keeps_its_lock_past_the_ttl() {
    let (bash, sh) = (&["bash", "--norc", "-i"][..], &["sh", "-i"][..]);
    let cases = [
        (Store::Redis, bash, "step a"),
        (Store::File, bash, "step a"),
        (Store::Redis, sh, "step a"),
        // These two steps keep working during the suspension.
        (Store::Redis, bash, "setsid --fork --wait step a"),
        (Store::Redis, bash, "env --ignore-signal=TSTP step a"),
    ];
    join_all(cases.map(async |(store, shell, command)| {
        let scene = Scene::new(store);
        let mut terminal = scene.type_in(shell, &format!("distlock run k {SHORT_TTL} -- {command}")).await;
        scene.started("a").await;
        terminal.suspend().await;
        scene.assert_held_past_the_ttl(&format!("{store:?}, {shell:?}, {command}")).await;
        scene.finish("a", 3);
        terminal.enter("fg; echo status $?", "status 3").await;
    }))
    .await;
}

#[tokio::test]
async fn max_hold_ends_a_suspended_job_and_frees_its_key() {
    let scene = Scene::new(Store::Redis);
    let line = "distlock run k --ttl 10m --max-hold 8s --grace 1s -- sh -c 'setsid step a & step b'";
    let mut terminal = scene.type_in_bash(line).await;
    scene.started("a").await;
    scene.started("b").await;
    terminal.suspend().await;
    scene.assert_freed("suspended").await;
    // The shell's own report has the status. bash 5.3 can remove the job before a `wait` on the same line starts.
    terminal.enter("kill -CONT %1", "Exit 74").await;
}

#[tokio::test]
async fn a_lost_lock_ends_a_suspended_job() {
    let scene = Scene::new(Store::Redis);
    let line = format!("distlock run k {SHORT_TTL} -- sh -c 'setsid step a & step b'");
    let mut terminal = scene.type_in_bash(&line).await;
    let steps = [scene.started("a").await, scene.started("b").await];
    terminal.suspend().await;
    scene.delete_key().await;
    for step in steps {
        step.exited().await;
    }
    terminal.shows("lock on `k` was lost").await;
    terminal.enter("fg; echo status $?", "status 74").await;
}

#[tokio::test]
async fn a_suspended_job_whose_shell_is_killed_ends_and_frees_its_key() {
    for command in ["sh -c 'setsid step a & step b'", "distlock run inner -- sh -c 'setsid step a & step b'"]
    {
        let scene = Scene::new(Store::Redis);
        let mut terminal = scene.type_in_bash(&format!("distlock run k --ttl 10m -- {command}")).await;
        scene.started("a").await;
        scene.started("b").await;
        terminal.suspend().await;
        // A killed shell signals nobody, so only the kernel's SIGHUP and SIGCONT can end the job.
        terminal.shell().signal(Signal::SIGKILL);
        scene.assert_freed(command).await;
        eventually(SOON, async || scene.distlock_processes().is_empty()).await;
    }
}

#[tokio::test]
async fn a_suspended_job_under_nohup_resumes_when_its_shell_is_killed() {
    let scene = Scene::new(Store::Redis);
    let mut terminal = scene.type_in_bash("nohup distlock run k --ttl 10m --once 1h -- step a").await;
    scene.started("a").await;
    terminal.suspend().await;
    terminal.shell().signal(Signal::SIGKILL);
    assert_completes(&scene).await;
}

#[tokio::test]
async fn a_run_under_nohup_completes_after_its_terminal_is_closed() {
    let scene = Scene::new(Store::Redis);
    let terminal = scene.type_in_bash("nohup distlock run k --ttl 10m --once 1h -- step a &").await;
    scene.started("a").await;
    // The shell sends SIGHUP to its jobs before it exits.
    in_time(SOON, terminal.0.hang_up().wait()).await.unwrap();
    assert_completes(&scene).await;
}

/// Asserts that step `a` still has its lock, and that its success is recorded.
async fn assert_completes(scene: &Scene) {
    scene.assert_held("after the hangup").await;
    scene.finish("a", 0);
    let again = scene.call("distlock run k --once 1h --wait 15s -- true").await;
    assert!(again.stderr.contains("already completed"), "{}{}", again.stderr, scene.read("nohup.out"));
}
