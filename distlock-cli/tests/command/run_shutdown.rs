//! `distlock run` leaves a graceful shutdown to its command, and then stops the descendants that are left.

use futures_util::future::join_all;
use nix::sys::signal::Signal;

use crate::scene::{Job, Scene, Store};

const README: &str = include_str!("../../README.md");

/// The TTL and the grace period outlast the tests, so the key is only freed if every process exits by itself or on SIGTERM.
const RUN: &str = "distlock run k --ttl 10m --grace 5m --";

/// Starts a step that no signal for the job reaches, and then executes its arguments.
const WITH_DAEMON: &str = r#"(setsid step daemon &); after daemon; exec "$@""#;

/// With a trap, the shell keeps waiting for its step after a signal.
const WITH_TRAP: &str = "trap : HUP INT TERM; step a; echo $? >step.status; exit 3";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shutdown {
    /// SIGTERM for `distlock run` alone, as from a service manager.
    Terminate,
    /// SIGINT for `distlock run` alone.
    Interrupt,
    /// Ctrl-C, which signals the whole job.
    Keyboard,
    /// The terminal closes, and its shell signals the whole job.
    Hangup,
}

impl Shutdown {
    const ALL: [Self; 4] = [Self::Terminate, Self::Interrupt, Self::Keyboard, Self::Hangup];

    fn reaches_the_job(self) -> bool {
        matches!(self, Self::Keyboard | Self::Hangup)
    }

    /// Runs a command that starts step `a`, and shuts it down. Returns the caller, because dropping it kills the caller.
    async fn start_and_send(self, scene: &Scene, command: &str) -> (Job, Option<tokio::process::Child>) {
        scene.write("with-daemon", WITH_DAEMON);
        scene.write("with-trap", WITH_TRAP);
        let mut job = scene.start_job(self.reaches_the_job(), &format!("{RUN} with-daemon {command}")).await;
        scene.started("a").await;
        let mut shell = None;
        match self {
            Self::Terminate => signal_run(scene, &job, Signal::SIGTERM).await,
            Self::Interrupt => signal_run(scene, &job, Signal::SIGINT).await,
            Self::Keyboard => job.terminal.as_mut().unwrap().press("\x03").await,
            Self::Hangup => shell = Some(job.terminal.take().unwrap().0.hang_up()),
        }
        (job, shell)
    }
}

/// Signals `distlock run` alone, and waits until it has forwarded the signal, after which it resumes stopped descendants.
async fn signal_run(scene: &Scene, job: &Job, signal: Signal) {
    let daemon = scene.started("daemon").await;
    daemon.signal(Signal::SIGSTOP);
    daemon.stopped().await;
    job.leader.signal(signal);
    daemon.resumed().await;
}

#[tokio::test]
async fn a_script_with_a_trap_lets_its_step_finish() {
    for command in ["with-trap", "distlock run inner -- with-trap"] {
        for shutdown in [Shutdown::Terminate, Shutdown::Interrupt] {
            let (scene, case) = (Scene::new(Store::Redis), format!("{command}, {shutdown:?}"));
            let _caller = shutdown.start_and_send(&scene, command).await;
            assert!(!scene.next_run("1s", &case).await, "{case}: the key is free");
            scene.finish("a", 7);
            assert_eq!(scene.line_of("step.status").await, "7", "{case}");
            scene.assert_freed(&case).await;
            assert_eq!(scene.job_status().await, 3, "{case}");
        }
    }
}

#[tokio::test]
async fn no_descendant_outlives_the_release() {
    // The commands, and whether they keep running after SIGTERM.
    let commands = [
        ("with-trap", true),
        ("without-trap", false),
        ("sh -c 'step a; true'", false),
        ("sh -c 'step b | { after b; step a; }'", false),
        ("distlock run inner -- without-trap", false),
        ("sh -c 'distlock run inner -- without-trap; true'", false),
    ];
    for (command, has_trap) in commands {
        join_all(Shutdown::ALL.map(async |shutdown| {
            let scene = Scene::new(Store::Redis);
            scene.write("without-trap", "step a; true");
            let _caller = shutdown.start_and_send(&scene, command).await;
            // After a lone SIGINT, a shell waits for its step even without a trap.
            if shutdown == Shutdown::Interrupt || has_trap && !shutdown.reaches_the_job() {
                scene.finish("a", 0);
                if command.contains("step b") {
                    scene.finish("b", 0);
                }
            }
            scene.assert_freed(&format!("{command}, {shutdown:?}")).await;
        }))
        .await;
    }
}

/// Sends SIGTERM to the job's group, and makes the command exit during its child's cleanup, which a second SIGTERM would
/// end. The command exits on another SIGTERM, which is sent either to `distlock run` or directly.
async fn assert_child_cleans_up(has_terminal: bool, is_through_run: bool) {
    let (scene, case) = (Scene::new(Store::Redis), format!("terminal: {has_terminal}"));
    scene.write(
        "cleans-up",
        "trap 'trap - TERM; step cleanup; echo clean >result; exit' TERM
        echo $$ >child.pid; while :; do sleep 0.02; done",
    );
    scene.write(
        "parent",
        "trap 'trap exit TERM; echo $$ >parent.pid' TERM
        setsid step daemon & cleans-up & while :; do sleep 0.02; done",
    );
    let job = scene.start_job(has_terminal, &format!("{RUN} parent")).await;
    let daemon = scene.started("daemon").await;
    scene.started("child").await;
    job.leader.signal_group(Signal::SIGTERM);
    scene.started("cleanup").await;
    let parent = scene.started("parent").await;
    // The next signal would be merged with the first while that is still being handled.
    parent.asleep().await;
    job.leader.asleep().await;
    if is_through_run { job.leader } else { parent }.signal(Signal::SIGTERM);
    daemon.exited().await;
    scene.assert_held(&case).await;
    scene.finish("cleanup", 0);
    scene.assert_freed(&case).await;
    assert_eq!(scene.read("result"), "clean\n", "{case}");
}

#[tokio::test]
async fn a_descendant_that_got_sigterm_with_the_job_gets_no_second_one() {
    for has_terminal in [false, true] {
        assert_child_cleans_up(has_terminal, false).await;
    }
}

// The two signals of `timeout` can be reported in this order.
#[tokio::test]
async fn a_later_sigterm_for_run_alone_gives_that_descendant_no_second_one() {
    for has_terminal in [false, true] {
        assert_child_cleans_up(has_terminal, true).await;
    }
}

#[tokio::test]
async fn sigterm_ends_the_leader_of_the_readme_and_frees_its_key() {
    let line = README.lines().find(|line| line.contains("distlock run scheduler ")).expect("the recipe");
    let scene = Scene::new(Store::Redis);
    scene.write("schedule", "exec step a");
    // bash executes a single command in its own place.
    let job = scene.start_job(false, &format!("bash -c '{}'", line.replace(" scheduler ", " k "))).await;
    scene.started("a").await;
    job.leader.signal(Signal::SIGTERM);
    scene.assert_freed(line).await;
}
