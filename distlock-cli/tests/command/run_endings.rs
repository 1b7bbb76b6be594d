//! `distlock run`: the command's exit status, standard streams and environment.

#[cfg(target_os = "linux")]
use std::{env, os::unix::process::CommandExt, path::Path};
use std::{process::Stdio, time::Duration};

use test_support::{RedisServer, eventually, in_time};
use tokio::io::AsyncWriteExt;

use crate::{
    SOON,
    process::{Running, distlock_at, outcome, with_redirection},
};

#[tokio::test]
async fn the_status_is_that_of_the_command() {
    let server = RedisServer::start();
    for (command, status) in [
        (&["true"][..], 0),
        (&["sh", "-c", "exit 7"], 7),
        (&["sh", "-c", "kill -TERM $$"], 143),
        (&["sh", "-c", "kill -KILL $$"], 137),
        (&["distlock-has-no-such-program"], 127),
        (&["/"], 126),
    ] {
        let arguments = [&["run", "order:42", "--"], command].concat();
        let outcome = outcome(&mut distlock_at(&server.url(), &arguments)).await;
        assert_eq!(outcome.status, status, "{command:?}: {}", outcome.stderr);
        assert_eq!(outcome.stderr.is_empty(), !matches!(status, 126 | 127), "{}", outcome.stderr);
        assert_eq!(server.keys().await, [""; 0], "the key is free when distlock has ended");
    }
}

#[tokio::test]
async fn arguments_input_and_output_pass_unchanged() {
    let server = RedisServer::start();
    let script = "printf '%s|' \"$@\"; cat; echo to stderr >&2";
    let mut command =
        distlock_at(&server.url(), &["run", "k", "--", "sh", "-c", script, "sh", "--url", "-E"]);
    command.args(["", "a b"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"\0in\xff").await.unwrap();
    let output = in_time(SOON, child.wait_with_output()).await.unwrap();
    assert_eq!(output.stdout, b"--url|-E||a b|\0in\xff");
    assert_eq!(output.stderr, b"to stderr\n");
}

#[tokio::test]
async fn a_command_whose_reader_has_gone_ends_as_without_distlock() {
    let server = RedisServer::start();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let outcome =
        outcome(distlock_at(&server.url(), &["run", "k", "--", "yes"]).stdout(Stdio::from(writer))).await;
    assert_eq!(outcome.status, 128 + 13, "{}", outcome.stderr);
}

#[tokio::test]
async fn a_closed_stream_is_dev_null_for_the_command() {
    let server = RedisServer::start();
    for (redirection, number) in [("<&-", 0), (">&-", 1), ("2>&-", 2)] {
        // Otherwise the command could get one of distlock's own sockets in that place.
        let script = format!("test -c /dev/fd/{number}");
        let command = distlock_at(&server.url(), &["run", "k", "--", "sh", "-c", &script]);
        assert_eq!(outcome(&mut with_redirection(&command, redirection)).await.status, 0, "{redirection}");
    }
}

#[tokio::test]
async fn a_busy_key_is_a_status_and_the_command_does_not_run() {
    let server = RedisServer::start();
    let holder = ["run", "order:42", "--", "sh", "-c", "echo ready; exec sleep 1000"];
    let _holder = Running::start(&mut distlock_at(&server.url(), &holder)).await;
    for (option, status) in [(&[][..], 75), (&["-E", "9"], 9), (&["--conflict-exit-code", "0"], 0)] {
        let arguments = [&["run", "order:42"], option, &["--", "echo", "ran"]].concat();
        let outcome = outcome(&mut distlock_at(&server.url(), &arguments)).await;
        assert_eq!((outcome.status, &*outcome.stdout), (status, ""), "{}", outcome.stderr);
        assert_eq!(outcome.stderr.contains("lock on `order:42` is busy"), status != 0, "{}", outcome.stderr);
    }
}

#[tokio::test]
async fn a_waiter_runs_when_the_key_is_released() {
    let server = RedisServer::start();
    let holder = ["run", "order:42", "--", "sh", "-c", "echo ready; read line"];
    let mut holder = Running::start(distlock_at(&server.url(), &holder).stdin(Stdio::piped())).await;
    for wait in ["1m", "forever"] {
        let arguments = ["run", "order:42", "--wait", wait, "--", "sh", "-c", "echo ready; read line"];
        let mut waiter =
            Running::start_without_waiting(distlock_at(&server.url(), &arguments).stdin(Stdio::piped()));
        eventually(SOON, async || server.wait_queue_of("lock:order:42").await.is_some()).await;
        drop(holder.child.stdin.take());
        assert_eq!(waiter.line().await.as_deref(), Some("ready"));
        holder = waiter;
    }
    drop(holder.child.stdin.take());
    assert_eq!(holder.exited().await.0, 1);
    assert_eq!(server.keys().await, [""; 0]);
}

#[tokio::test]
async fn a_wait_that_is_over_is_busy() {
    let server = RedisServer::start();
    let holder = ["run", "order:42", "--", "sh", "-c", "echo ready; exec sleep 1000"];
    let _holder = Running::start(&mut distlock_at(&server.url(), &holder)).await;
    let outcome =
        outcome(&mut distlock_at(&server.url(), &["run", "order:42", "--wait", "200ms", "--", "true"])).await;
    assert_eq!(outcome.status, 75, "{}", outcome.stderr);
}

#[tokio::test]
async fn the_environment_has_the_key_and_a_fencing_token_that_rises() {
    let server = RedisServer::start();
    let script = "echo $DISTLOCK_KEY $DISTLOCK_FENCE";
    let mut last = 0;
    for _ in 0..3 {
        let arguments = ["run", "order:42", "--fenced", "--", "sh", "-c", script];
        let outcome = outcome(&mut distlock_at(&server.url(), &arguments)).await;
        let (key, fence) = outcome.stdout.trim().split_once(' ').expect("key and token");
        assert_eq!(key, "order:42");
        let fence: u64 = fence.parse().expect("a number");
        assert!(fence > last, "{fence} after {last}");
        last = fence;
    }
}

#[tokio::test]
async fn as_many_commands_run_as_there_are_permits() {
    let server = RedisServer::start();
    let arguments = |script| ["run", "backup", "--permits", "2", "--", "sh", "-c", script];
    let first =
        Running::start(&mut distlock_at(&server.url(), &arguments("echo ready; exec sleep 1000"))).await;
    let script = arguments("echo $DISTLOCK_PERMIT");
    assert_eq!(outcome(&mut distlock_at(&server.url(), &script)).await.stdout, "1\n");
    let _second =
        Running::start(&mut distlock_at(&server.url(), &arguments("echo ready; exec sleep 1000"))).await;
    assert_eq!(outcome(&mut distlock_at(&server.url(), &script)).await.status, 75);
    first.signal("TERM").await;
    eventually(SOON, async || outcome(&mut distlock_at(&server.url(), &script)).await.stdout == "0\n").await;
}

#[tokio::test]
async fn a_command_with_several_keys_gets_all_or_none() {
    let server = RedisServer::start();
    let arguments = |key, other, script| ["run", key, "--and", other, "--fenced", "--", "sh", "-c", script];
    let script = arguments("a", "b", "echo $DISTLOCK_KEY $DISTLOCK_FENCE");
    let shown = outcome(&mut distlock_at(&server.url(), &script)).await.stdout;
    let counter = server.fencing_counter_of("lock:a").await.unwrap();
    assert_eq!(shown, format!("a {}\n", server.command::<u64>(&["GET", &counter]).await));
    let script = arguments("c", "b", "echo ready; exec sleep 1000");
    let _running = Running::start(&mut distlock_at(&server.url(), &script)).await;
    let busy = outcome(&mut distlock_at(&server.url(), &arguments("a", "b", "true"))).await;
    assert!(busy.status == 75 && busy.stderr.contains("`b`"), "{}", busy.stderr);
    assert!(!server.has("lock:a").await && server.has("lock:c").await);
}

#[tokio::test]
async fn the_permit_is_in_the_environment_whenever_permits_are_requested() {
    for (flags, permit) in [(&["--permits", "1"][..], "0\n"), (&[], "none\n")] {
        let arguments =
            [&["run", "gpu"], flags, &["--", "sh", "-c", "echo ${DISTLOCK_PERMIT-none}"]].concat();
        assert_eq!(outcome(&mut distlock_at("memory://", &arguments)).await.stdout, permit);
    }
}

#[tokio::test]
async fn a_token_of_another_lock_is_not_inherited() {
    let server = RedisServer::start();
    let mut command =
        distlock_at(&server.url(), &["run", "inner", "--", "sh", "-c", "echo ${DISTLOCK_FENCE-none}"]);
    let outcome = outcome(command.env("DISTLOCK_FENCE", "7")).await;
    assert_eq!(outcome.stdout, "none\n");
}

#[tokio::test]
async fn at_least_keeps_the_key_after_a_quick_command() {
    let server = RedisServer::start();
    let arguments = ["run", "nightly", "--ttl", "20h", "--at-least", "20h", "--", "true"];
    assert_eq!(outcome(&mut distlock_at(&server.url(), &arguments)).await.status, 0);
    let busy = outcome(&mut distlock_at(&server.url(), &arguments)).await;
    assert_eq!(busy.status, 75);
    assert!(busy.stderr.contains(" for another 19h 59m unless renewed"), "{}", busy.stderr);
}

#[tokio::test]
async fn a_lease_is_renewed_for_as_long_as_the_command_runs() {
    let server = RedisServer::start();
    let arguments = ["run", "order:42", "--ttl", "500ms", "--", "sh", "-c", "echo ready; read -r _; exit 5"];
    let mut holder = Running::start(distlock_at(&server.url(), &arguments).stdin(Stdio::piped())).await;
    for _ in 0..15 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(server.has("lock:order:42").await);
    }
    drop(holder.child.stdin.take());
    assert_eq!(holder.exited().await, (5, String::new()));
}

/// The environment variable that passes the script to the helper test below.
#[cfg(target_os = "linux")]
const SCRIPT: &str = "DISTLOCK_TEST_SCRIPT";

/// PID 1 of a container inherits orphaned processes. A subreaper does too, so the test uses one.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn orphans_are_reaped_and_the_status_is_that_of_the_command() {
    let server = RedisServer::start();
    // The orphan exits after its parent.
    let script = r"
        echo; echo ready
        sh -c '(while kill -0 $$ 2>/dev/null; do :; done) & echo $!'
        read line; exit 7
    ";
    let mut command = tokio::process::Command::new(env::current_exe().unwrap());
    command.args(["--exact", "run_endings::as_one_that_inherits_orphans", "--ignored", "--nocapture"]);
    command.env("DISTLOCK_URL", server.url()).env(SCRIPT, script).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = Running::start_without_waiting(&mut command);
    // Skip the output of the test harness.
    while running.line().await.expect("more lines") != "ready" {}
    let orphan = running.line().await.expect("its process id");
    eventually(SOON, async || !Path::new("/proc").join(&orphan).exists()).await;
    drop(running.child.stdin.take());
    assert_eq!(running.exited().await, (7, String::new()));
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "the test above runs it"]
fn as_one_that_inherits_orphans() {
    rustix::process::set_child_subreaper(Some(rustix::process::getpid())).unwrap();
    let mut distlock = std::process::Command::new(env!("CARGO_BIN_EXE_distlock"));
    let error = distlock.args(["run", "order:42", "--", "sh", "-c", &env::var(SCRIPT).unwrap()]).exec();
    panic!("{error}");
}

#[tokio::test]
async fn a_command_with_once_is_run_again_only_if_it_has_failed() {
    let server = RedisServer::start();
    let once = async |script: &str, options: &[&str]| {
        let arguments = [&["run", "nightly", "--once", "20h"], options, &["--", "sh", "-c", script]].concat();
        outcome(&mut distlock_at(&server.url(), &arguments)).await
    };
    assert_eq!(once("exit 7", &[]).await.status, 7);
    let done = once("echo done", &["--wait", "2h"]).await;
    assert_eq!((done.status, &*done.stdout), (0, "done\n"), "{}", done.stderr);
    let refused = once("echo again", &["--wait", "2h"]).await;
    assert_eq!((refused.status, &*refused.stdout), (75, ""), "{}", refused.stderr);
    assert!(refused.stderr.contains("`nightly` was already completed by "), "{}", refused.stderr);
    assert_eq!(once("echo again", &["-E", "0"]).await.status, 0);
    let tool = async |arguments: &[&str]| outcome(&mut distlock_at(&server.url(), arguments)).await;
    let who = tool(&["who", "nightly"]).await;
    assert!(who.status == 1 && who.stdout.contains("completed by "), "{}", who.stdout);
    assert!(tool(&["ls", "--done"]).await.stdout.contains("\nnightly "));
    assert_eq!(tool(&["wait", "nightly", "--timeout", "100ms"]).await.status, 0);
    assert_eq!(
        tool(&["forget", "nightly"]).await.stdout,
        "removed the completion record of `nightly`; it can run again\n"
    );
    assert_eq!(once("echo again", &[]).await.stdout, "again\n");
}

#[tokio::test]
async fn a_completed_job_and_a_busy_key_can_have_different_statuses() {
    let server = RedisServer::start();
    let once = async |key: &str, options: &[&str]| {
        let arguments = [&["run", key, "--once", "20h"], options, &["--", "true"]].concat();
        let outcome = outcome(&mut distlock_at(&server.url(), &arguments)).await;
        (outcome.status, outcome.stderr.is_empty())
    };
    server.command::<()>(&["SET", "lock:busy", "1"]).await;
    assert_eq!(once("done", &["--done-exit-code", "9"]).await, (0, true));
    assert_eq!(once("done", &["--done-exit-code", "0"]).await, (0, true));
    assert_eq!(once("busy", &["--done-exit-code", "0"]).await, (75, false));
    assert_eq!(once("done", &["--done-exit-code", "9", "-E", "0"]).await, (9, false));
    assert_eq!(once("busy", &["--done-exit-code", "9", "-E", "0"]).await, (0, true));
    assert_eq!(once("done", &["-E", "8"]).await, (8, false));
}

#[tokio::test]
async fn a_key_without_an_expiry_is_refused_with_the_way_to_free_it() {
    let server = RedisServer::start();
    server.command::<()>(&["SET", "lock:endless", "1"]).await;
    server.command::<()>(&["SET", "lock:ends", "1", "EX", "600"]).await;
    for (key, wait) in [("endless", "0s"), ("endless", "200ms"), ("ends", "0s"), ("ends", "200ms")] {
        let refused =
            outcome(&mut distlock_at(&server.url(), &["run", key, "--wait", wait, "--", "true"])).await;
        let is_advised = refused.stderr.contains("`distlock break`");
        assert_eq!((refused.status, is_advised), (75, key == "endless"), "{}", refused.stderr);
    }
}

#[tokio::test]
async fn permits_that_no_server_could_give_are_a_wrong_command_line() {
    for options in [&["0"][..], &["10001"], &["2", "--fenced"], &["2", "--once", "20h"], &["2", "--and", "l"]]
    {
        let arguments = [&["run", "backup", "--permits"], options, &["--", "true"]].concat();
        let refused = outcome(&mut distlock_at("memory://", &arguments)).await;
        assert_eq!(refused.status, 64, "{}", refused.stderr);
    }
}

#[tokio::test]
async fn a_job_is_recorded_after_the_server_has_briefly_rejected_the_login() {
    let server = RedisServer::start();
    server.command::<()>(&["ACL", "SETUSER", "app", "on", ">app", "~*", "&*", "+@all"]).await;
    let url = server.url_with_long_timeouts().replacen("://", "://app:app@", 1);
    let arguments = ["run", "job", "--once", "1h", "--ttl", "1h", "--", "sh", "-c", "echo ready; cat"];
    let mut running = Running::start(distlock_at(&url, &arguments).stdin(Stdio::piped())).await;
    server.command::<()>(&["ACL", "SETUSER", "app", "off"]).await;
    server.close_connections().await;
    let logins = server.calls(&["hello"]).await;
    drop(running.child.stdin.take());
    eventually(SOON, async || server.calls(&["hello"]).await > logins + 3).await;
    server.command::<()>(&["ACL", "SETUSER", "app", "on"]).await;
    let (status, messages) = running.exited().await;
    assert_eq!(status, 0, "{messages}");

    let repeated = outcome(&mut distlock_at(&url, &arguments)).await;
    assert_eq!(repeated.stdout, "", "the job ran twice");
    assert!(repeated.stderr.contains("already completed"), "{}", repeated.stderr);
}
