//! `distlock run --shared`, and how the other subcommands treat readers.

use std::process::Stdio;

use serde_json::Value;
use test_support::{PostgresServer, RedisServer, eventually};

use crate::{
    SOON,
    process::{Outcome, Running, distlock_at, outcome},
    terminal::Screen,
    ui::Ui,
};

/// Runs a command line whose arguments have no spaces.
async fn call(url: &str, line: &str) -> Outcome {
    outcome(&mut distlock_at(url, &line.split(' ').collect::<Vec<_>>())).await
}

/// Starts a run of `catalog`. Its command prints `ready`, and keeps running until [`release`].
fn start(url: &str, flags: &[&str]) -> Running {
    let arguments = [&["run", "catalog"], flags, &["--", "sh", "-c", "echo ready; exec cat"]].concat();
    Running::start_without_waiting(distlock_at(url, &arguments).stdin(Stdio::piped()))
}

async fn has_started(run: &mut Running) {
    assert_eq!(run.line().await.as_deref(), Some("ready"));
}

/// Starts two readers, with the long and the short flag, and waits until both hold the key.
async fn two_readers(url: &str, ttl: &str) -> [Running; 2] {
    let mut readers = ["--shared", "-s"].map(|flag| start(url, &[flag, "--ttl", ttl]));
    for reader in &mut readers {
        has_started(reader).await;
    }
    readers
}

async fn release(mut run: Running) {
    drop(run.child.stdin.take());
    let (status, messages) = run.exited().await;
    assert_eq!(status, 0, "{messages}");
}

async fn holder(url: &str) -> Value {
    serde_json::from_str(&call(url, "who catalog --json").await.stdout).unwrap()
}

async fn readers_and_a_writer_take_turns(url: &str) {
    let [first, second] = two_readers(url, "30s").await;
    let refused = call(url, "run catalog -- true").await;
    assert!(refused.status == 75 && refused.stderr.contains("held by readers"), "{}", refused.stderr);

    let mut writer = start(url, &["--wait", "forever"]);
    eventually(SOON, async || holder(url).await["waiters"] == 1).await;
    assert_eq!(call(url, "run catalog --shared -- true").await.status, 75, "a reader overtook the writer");

    release(first).await;
    assert_eq!(holder(url).await["readers"], 1);
    release(second).await;
    has_started(&mut writer).await;

    let mut late = start(url, &["--shared", "--wait", "forever"]);
    eventually(SOON, async || holder(url).await["waiters"] == 1).await;
    let written = holder(url).await;
    assert!(written["kind"] == "exclusive" && written.get("readers") == Some(&Value::Null), "{written}");
    release(writer).await;
    has_started(&mut late).await;
    release(late).await;
}

#[tokio::test]
async fn readers_run_together_and_take_turns_with_a_writer_on_redis() {
    let server = RedisServer::start();
    readers_and_a_writer_take_turns(&server.url()).await;
}

#[tokio::test]
async fn readers_run_together_and_take_turns_with_a_writer_on_postgres() {
    let server = PostgresServer::start();
    readers_and_a_writer_take_turns(&server.url()).await;
}

async fn break_ends_all_readers(url: &str) {
    let readers = two_readers(url, "6s").await;
    let asked = call(url, "break catalog").await;
    assert!(
        asked.status == 64 && asked.stderr.contains("ends the leases of all readers"),
        "{}",
        asked.stderr
    );

    let broken = call(url, &format!("break catalog {}", asked.suggested_flags().join(" "))).await;
    let expected = "broke the lock on `catalog` held by 2 readers; this ended the leases of all readers, and each \
                    will notice at its next renewal\n";
    assert_eq!((broken.status, &*broken.stdout), (0, expected), "{}", broken.stderr);
    assert_eq!(call(url, "run catalog -- true").await.status, 0);
    for mut reader in readers {
        // Waiting for a child closes its input, which would end the command before the next renewal.
        let _input = reader.child.stdin.take();
        let (status, messages) = reader.exited().await;
        assert!(status == 74 && messages.contains("was lost"), "{status}: {messages}");
    }
}

#[tokio::test]
async fn break_ends_all_readers_on_redis() {
    let server = RedisServer::start();
    break_ends_all_readers(&server.url()).await;
}

#[tokio::test]
async fn break_ends_all_readers_on_postgres() {
    let server = PostgresServer::start();
    break_ends_all_readers(&server.url()).await;
}

#[tokio::test]
async fn who_ls_top_and_ui_show_the_number_of_readers() {
    let server = RedisServer::start();
    let url = server.url();
    let _readers = two_readers(&url, "30s").await;

    let who = call(&url, "who catalog").await.stdout;
    assert!(who.starts_with("key         catalog\nholder      2 readers\n"), "{who}");
    let table = call(&url, "ls").await.stdout;
    assert!(table.lines().count() == 2 && table.contains("2 readers"), "{table}");
    let object: Value = serde_json::from_str(&call(&url, "ls --json").await.stdout).unwrap();
    assert!(object["kind"] == "shared" && object["readers"] == 2, "{object}");

    let mut screen = Screen::distlock(&["top"], &url, 24, 80);
    screen.wait_for(|text| text.contains("2 readers") && text.contains("holders 2   waiters 0")).await;

    let page = Ui::start(&url, &[]).await;
    let view = page.first_view().await;
    assert!(view["holders"] == 2 && view["rows"][0]["readers"] == 2, "{view}");
}

#[tokio::test]
async fn wait_returns_only_after_the_last_reader() {
    let server = RedisServer::start();
    let url = server.url();
    let [first, second] = two_readers(&url, "30s").await;

    release(first).await;
    let held = call(&url, "wait catalog --timeout 10ms").await;
    assert!(held.status == 75 && held.stderr.contains("still held by 1 reader,"), "{}", held.stderr);
    release(second).await;
    assert_eq!(call(&url, "wait catalog --timeout 10s").await.status, 0);
}

#[tokio::test]
async fn shared_applies_to_every_key_of_a_run() {
    let server = RedisServer::start();
    let url = server.url();
    let mut reader = start(&url, &["--shared", "--and", "prices"]);
    has_started(&mut reader).await;
    for key in ["catalog", "prices"] {
        assert_eq!(call(&url, &format!("run {key} --shared -- true")).await.status, 0, "{key}");
        assert_eq!(call(&url, &format!("run {key} -- true")).await.status, 75, "{key}");
    }
}

#[tokio::test]
async fn a_flag_that_conflicts_with_shared_is_rejected_with_the_reason() {
    for (flag, reason) in [
        ("--once 1h", "more than once"),
        ("--permits 2", "any number of readers"),
        ("--fenced", "no fencing token"),
        ("--at-least 1s", "ends with its command"),
    ] {
        for flags in [format!("--shared {flag}"), format!("{flag} -s")] {
            let Outcome { status, stdout, stderr } =
                call("memory://", &format!("run catalog {flags} -- echo ran")).await;
            assert!(status == 64 && stdout.is_empty() && stderr.contains(reason), "{flags}: {stderr}");
        }
    }
}
