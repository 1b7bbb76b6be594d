//! `distlock run` when a process is killed: no step keeps working without the lock.

use futures_util::future::join_all;
use nix::sys::signal::Signal;

use crate::{
    process::assert_can_unshare,
    scene::{Job, SHORT_TTL, Scene, Store},
};

/// A script with steps in its own group, in another group, and in a daemon. Like Python's `subprocess`, it closes the
/// descriptors that it has inherited, so on `file://` the steps do not keep the key themselves.
const SCATTERS: &str = r#"
for n in $(seq 3 40); do eval "exec $n>&-"; done
trap '' HUP
step a &
timeout 1h step b &
setsid --fork step c
echo $$ >script.pid
wait
"#;

/// Starts [`SCATTERS`] under `k`, and waits for its steps.
async fn scatter(scene: &Scene, has_terminal: bool, flags: &str) -> Job {
    scene.write("scatters", SCATTERS);
    let job = scene.start_job(has_terminal, &format!("distlock run k {flags} -- scatters")).await;
    for name in ["a", "b", "c", "script"] {
        scene.started(name).await;
    }
    job
}

/// Each store, with and without a terminal.
const SETTINGS: [(Store, bool); 4] =
    [(Store::Redis, false), (Store::Redis, true), (Store::File, false), (Store::File, true)];

#[tokio::test]
async fn the_steps_of_a_command_that_dies_of_any_signal_are_gone_before_the_release() {
    for (store, has_terminal) in SETTINGS {
        for signal in [Signal::SIGKILL, Signal::SIGALRM] {
            let case = format!("{store:?}, terminal: {has_terminal}, {signal}");
            let scene = Scene::new(store);
            let _job = scatter(&scene, has_terminal, "--ttl 10m").await;
            scene.started("script").await.signal(signal);
            scene.assert_freed(&case).await;
            assert_eq!(scene.job_status().await, 128 + signal as i32, "{case}");
        }
    }
}

#[tokio::test]
async fn the_step_of_a_command_that_head_cuts_off_is_gone_before_the_release() {
    let scene = Scene::new(Store::Redis);
    scene.write("talks", "step a & after a; while :; do echo line; done");
    let mut terminal =
        scene.type_in_bash("distlock run k --ttl 10m -- talks | head -n 3; echo status $PIPESTATUS").await;
    scene.started("a").await;
    scene.assert_freed("SIGPIPE").await;
    terminal.shows("status 141").await;
}

#[tokio::test]
async fn killing_run_or_its_job_kills_every_step_and_then_frees_the_key() {
    for (store, has_terminal) in SETTINGS {
        for is_whole_job in [false, true] {
            let scene = Scene::new(store);
            let job = scatter(&scene, has_terminal, "--ttl 10m").await;
            if is_whole_job {
                job.leader.signal_group(Signal::SIGKILL);
            } else {
                job.leader.signal(Signal::SIGKILL);
            }
            scene.assert_freed(&format!("{store:?}, terminal: {has_terminal}, job: {is_whole_job}")).await;
        }
    }
}

/// Does what `pkill -9 -f scatters` does, but only to the processes of this test.
#[tokio::test]
async fn killing_the_processes_that_name_the_script_kills_every_step_and_then_frees_the_key() {
    for (store, has_terminal) in SETTINGS {
        let scene = Scene::new(store);
        let _job = scatter(&scene, has_terminal, "--ttl 10m").await;
        let mut matches = scene.distlock_processes();
        matches.push(scene.started("script").await);
        matches.retain(|process| process.command_line().contains("scatters"));
        // The youngest go first, so that none of them has time to react to the death of its parent.
        matches.iter().rev().for_each(|process| process.signal(Signal::SIGKILL));
        scene.assert_freed(&format!("{store:?}, terminal: {has_terminal}")).await;
    }
}

/// Runs a script in a PID namespace that has the `/proc` of another one. As on macOS, `distlock` cannot list descendants there.
async fn start_without_process_list(scene: &Scene, script: &str) -> Job {
    assert_can_unshare().await;
    // The end of the namespace's first process would kill all others.
    scene.write("first-process", &format!("{script}\nsleep 1h; true"));
    scene.start_job(false, "unshare -Urpf first-process").await
}

#[tokio::test]
async fn without_a_process_list_killing_run_kills_the_group_that_the_command_has_created() {
    for command in ["sh -c 'step a; true'", "timeout 1h step a"] {
        let scene = Scene::new(Store::Redis);
        let script = format!("distlock run k --ttl 10m -- {command} & after a; kill -9 $!");
        let _job = start_without_process_list(&scene, &script).await;
        scene.started("a").await;
        scene.assert_freed(command).await;
    }
}

#[tokio::test]
async fn without_a_process_list_the_group_of_a_killed_command_gets_sigterm_first() {
    let scene = Scene::new(Store::Redis);
    scene.write("cleans-up", "trap 'echo yes >cleaned; exit' TERM; step a & after a; kill -9 $PPID; wait");
    let script = "distlock run k --ttl 10m --grace 1m -- timeout 1h cleans-up";
    let _job = start_without_process_list(&scene, script).await;
    assert_eq!(scene.line_of("cleaned").await, "yes");
    scene.assert_freed("SIGTERM").await;
}

/// Kills each process of `distlock` in turn, each in a new run.
async fn kill_each_process(store: Store, has_terminal: bool, is_suspended: bool) {
    for index in 0.. {
        let scene = Scene::new(store);
        let mut job = scatter(&scene, has_terminal, SHORT_TTL).await;
        if is_suspended {
            job.terminal.as_mut().unwrap().suspend().await;
        }
        let Some(&victim) = scene.distlock_processes().get(index) else {
            assert!(index >= 2, "only {index} processes were found");
            return;
        };
        let case = format!("{store:?}, terminal: {has_terminal}, `{}`", victim.command_line());
        victim.signal(Signal::SIGKILL);
        // The run may survive this, as long as it keeps its lock. It must then still clean up when it is killed.
        if !scene.next_run("6s", &case).await {
            job.leader.signal(Signal::SIGKILL);
            scene.assert_freed(&case).await;
        }
    }
}

#[tokio::test]
async fn killing_any_one_process_of_distlock_leaves_no_step_without_the_lock() {
    join_all(SETTINGS.map(|(store, has_terminal)| kill_each_process(store, has_terminal, false))).await;
}

#[tokio::test]
async fn killing_any_one_process_of_a_suspended_distlock_leaves_no_step_without_the_lock() {
    join_all([Store::Redis, Store::File].map(|store| kill_each_process(store, true, true))).await;
}

/// Denies every signal that a program sends, as for a step under `sudo`. Unlike `sudo`, this needs no root.
const DENY_SIGNALS: &str = "strace -DDD -f -o /dev/null -e inject=kill,pidfd_send_signal:error=EPERM";

#[tokio::test]
async fn a_step_that_cannot_be_killed_keeps_the_key_of_a_killed_run() {
    join_all([Store::Redis, Store::File].map(async |store| {
        let scene = Scene::new(store);
        let line = format!("{DENY_SIGNALS} distlock run k --ttl 10m --grace 100ms -- sh -c 'step a; true'");
        let job = scene.start_job(false, &line).await;
        let step = scene.started("a").await;
        job.leader.signal(Signal::SIGKILL);
        assert!(!scene.next_run("10s", &format!("{store:?}")).await && step.is_alive(), "{store:?}");
    }))
    .await;
}

#[tokio::test]
async fn a_step_that_cannot_be_killed_keeps_the_key_of_a_killed_command_until_it_exits() {
    join_all([Signal::SIGTERM, Signal::SIGKILL].map(async |signal| {
        let scene = Scene::new(Store::Redis);
        scene.write("parent", "step a & echo $$ >script.pid; wait");
        let line = format!("{DENY_SIGNALS} distlock run k --ttl 10m --grace 100ms -- parent");
        let _job = scene.start_job(false, &line).await;
        let step = scene.started("a").await;
        scene.started("script").await.signal(signal);
        assert!(!scene.next_run("10s", signal.as_str()).await && step.is_alive(), "{signal}");
        scene.finish("a", 0);
        scene.assert_freed(signal.as_str()).await;
    }))
    .await;
}
