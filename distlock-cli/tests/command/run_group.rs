//! Without a terminal, a signal for the caller's process group reaches a script's step, as it does without a lock.

use std::time::Instant;

use nix::sys::signal::Signal;
use test_support::{eventually, in_time};

use crate::{
    SOON,
    scene::{Process, Scene, Store},
};

#[tokio::test]
async fn timeout_ends_the_step_of_a_script_with_a_trap_and_prevents_a_record() {
    for signal in ["TERM", "INT", "HUP", "USR1"] {
        let scene = Scene::new(Store::Redis);
        scene.write("with-trap", &format!("trap 'exit 0' {signal}; step a"));
        let line = format!("timeout -s {signal} 10m distlock run k --once 1h -- with-trap");
        let job = scene.start_job(false, &line).await;
        scene.started("a").await;
        // `timeout` takes this for the end of its time.
        job.leader.signal(Signal::SIGALRM);
        scene.assert_freed(signal).await;
        assert_eq!(scene.call("distlock run k --once 1h -- true").await.status, 0, "{signal}");
    }
}

// If only bash got SIGINT, it would finish the job, which is not recorded after a signal, and so runs twice.
#[tokio::test]
async fn sigint_ends_a_plain_script_at_once_and_the_next_host_finishes_the_job() {
    let scene = Scene::new(Store::Redis);
    scene.write("job", r#"step "$1"; echo "$1" >>finished"#);
    let run = "distlock run k --once 1h --wait 10m -- job";
    let first = scene.start_job(false, &format!("{run} first")).await;
    scene.started("first").await;
    let second = format!("{run} second");
    let (second, ()) = tokio::join!(scene.call(&second), async {
        first.leader.signal_group(Signal::SIGINT);
        assert_eq!(scene.job_status().await, 130);
        scene.started("second").await;
        scene.finish("second", 0);
    });
    assert_eq!((second.status, &*scene.read("finished")), (0, "second\n"), "{}", second.stderr);
}

// A shell takes a normal exit to mean that the program has handled SIGINT, and continues its script.
#[tokio::test]
async fn sigint_just_before_the_command_exits_stops_the_calling_script() {
    let scene = Scene::new(Store::Redis);
    scene.write("caller", "distlock run k --ttl 10m -- step a; echo next line >continued");
    let job = scene.start_job(false, "caller").await;
    let step = scene.started("a").await;
    job.leader.asleep().await;
    // This makes the command exit before the signal is forwarded, however busy the host is.
    let supervisor = scene.supervisor();
    supervisor.signal(Signal::SIGSTOP);
    supervisor.stopped().await;
    job.leader.signal_group(Signal::SIGINT);
    scene.finish("a", 0);
    step.exited().await;
    supervisor.signal(Signal::SIGCONT);
    assert_eq!((scene.job_status().await, &*scene.read("continued")), (130, ""));
    scene.assert_freed("after the signal").await;
}

#[tokio::test]
async fn a_signal_at_any_moment_of_the_start_ends_the_step() {
    // The shell only ignores the signal once it has a step, so a signal for the group always ends the script.
    const RUN: &str = r#"exec distlock run k -- sh -c 'sleep 100 & trap "" TERM; wait'"#;
    let scene = Scene::new(Store::File);
    let before = Instant::now();
    scene.call("exec distlock run k -- true").await;
    let start = before.elapsed();
    // The later samples come after the start.
    for sample in 0..60 {
        let mut run = scene.script(RUN).spawn().unwrap();
        let leader = Process(run.id().unwrap().try_into().unwrap());
        while !leader.leads_its_group() {
            std::thread::yield_now();
        }
        // Unlike tokio's, this sleep is not rounded to milliseconds.
        std::thread::sleep(start * sample / 40);
        leader.signal_group(Signal::SIGTERM);
        in_time(SOON, run.wait()).await.unwrap();
    }
}

// The lock is held at that moment, but nothing else in the caller's group would report the signal yet.
#[tokio::test]
async fn after_a_signal_just_before_the_start_the_command_does_not_run() {
    let scene = Scene::new(Store::Redis);
    // The wrapper looks for a terminal first. The supervisor does so when it has the lock.
    let stop = "strace -DDD -f -o trace -P /dev/tty -e inject=openat:signal=STOP";
    let job = scene.start_job(false, &format!("{stop} distlock run k --ttl 10m -- touch ran")).await;
    let has_stopped = |process: Process| {
        let is_stop =
            |line: &str| line.starts_with(&format!("{} ", process.0)) && line.contains("stopped by");
        scene.read("trace").lines().any(is_stop)
    };
    eventually(SOON, async || has_stopped(job.leader)).await;
    job.leader.signal(Signal::SIGCONT);
    eventually(SOON, async || {
        scene.distlock_processes().into_iter().filter(|it| has_stopped(*it)).count() == 2
    })
    .await;
    // Tracing slows the command down so much that even a late signal would end it in time.
    let strace = job.leader.tracer();
    strace.signal(Signal::SIGKILL);
    strace.exited().await;
    job.leader.signal_group(Signal::SIGTERM);
    job.leader.signal_group(Signal::SIGCONT);
    assert_eq!(scene.job_status().await, 143);
    assert_eq!(scene.call("test -e ran").await.status, 1, "the command has run");
    scene.assert_freed("after the signal").await;
}
