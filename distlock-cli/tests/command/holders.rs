//! `distlock ls`, `who`, `wait`, `break` and `forget`.

use std::time::Duration;

use serde_json::Value;
use test_support::{PostgresServer, RedisServer, TempDir, eventually};

use crate::{
    SOON,
    process::{Running, distlock_at, outcome},
};

/// Starts a process that holds a key until it is terminated.
async fn hold(server: &RedisServer, key: &str) -> Running {
    let url = format!("{}?owner=pod-7", server.url());
    let arguments = ["run", key, "--ttl", "2s", "--", "sh", "-c", "echo ready; exec sleep 1000"];
    Running::start(&mut distlock_at(&url, &arguments)).await
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test]
async fn ls_lists_the_holders_of_a_prefix() {
    let server = RedisServer::start();
    let _held =
        [hold(&server, "order:42").await, hold(&server, "order:7").await, hold(&server, "report").await];
    server.command::<()>(&["SET", "lock:order:9", "1"]).await;
    let outcome_of = async |arguments: &[&str]| outcome(&mut distlock_at(&server.url(), arguments)).await;
    let table = outcome_of(&["ls", "order:"]).await;
    let lines: Vec<_> = table.stdout.lines().collect();
    assert_eq!(lines.len(), 4, "{}", table.stdout);
    assert!(lines[0].starts_with("KEY") && lines[0].contains("HOLDER"));
    assert!(lines[1].starts_with("order:42") && lines[1].contains("pod-7"));
    assert!(lines[3].starts_with("order:9") && lines[3].contains("another library"), "{}", lines[3]);
    let objects = outcome_of(&["ls", "--json"]).await;
    let objects: Vec<_> = objects.stdout.lines().map(parse).collect();
    assert_eq!(objects.len(), 4);
    let of_report = objects.iter().find(|object| object["key"] == "report").expect("it is held");
    assert_eq!((&of_report["label"], &of_report["kind"]), (&"pod-7".into(), &"exclusive".into()));
    assert!(of_report["remaining_ms"].as_u64().is_some_and(|ms| ms <= 2_000), "{of_report}");
    assert_eq!(outcome_of(&["ls", "none:"]).await.stdout.lines().count(), 1);
}

#[tokio::test]
async fn a_key_with_control_characters_does_not_reach_the_terminal() {
    let server = RedisServer::start();
    let _held = hold(&server, "evil\x1b[2J\n").await;
    for arguments in [&["ls"][..], &["who", "evil\x1b[2J\n"]] {
        let outcome = outcome(&mut distlock_at(&server.url(), arguments)).await;
        assert!(outcome.stdout.contains("evil\\u{1b}[2J\\u{a}"), "{:?}", outcome.stdout);
        assert!(!outcome.stdout.contains('\x1b'));
    }
}

#[tokio::test]
async fn a_holder_of_another_library_is_not_said_to_be_told_of_a_break() {
    let server = RedisServer::start();
    server.command::<()>(&["SET", "lock:order:9", "1"]).await;
    let outcome_of = async |arguments: &[&str]| outcome(&mut distlock_at(&server.url(), arguments)).await;
    let unconfirmed = outcome_of(&["break", "order:9"]).await;
    assert!(
        unconfirmed.stderr.contains("held by another library")
            && unconfirmed.stderr.contains("will not be notified"),
        "{}",
        unconfirmed.stderr
    );
    let broken = outcome_of(&["break", "order:9", "--yes"]).await;
    assert_eq!((broken.status, server.has("lock:order:9").await), (0, false), "{}", broken.stderr);
    assert!(broken.stdout.ends_with("the holder will not be notified\n"), "{}", broken.stdout);
}

#[tokio::test]
async fn who_shows_the_holder_and_never_its_token() {
    let server = RedisServer::start();
    let free = outcome(&mut distlock_at(&server.url(), &["who", "order:42"])).await;
    assert_eq!((free.status, &*free.stdout), (1, "`order:42` is free\n"));
    assert!(free.stderr.contains("looked for `lock:order:42` at 127.0.0.1:"), "{}", free.stderr);
    let _held = hold(&server, "order:42").await;
    let value: String = server.command(&["GET", "lock:order:42"]).await;
    let token = value.split(' ').next().expect("a token");
    for arguments in [&["who", "order:42"][..], &["who", "order:42", "--json"], &["ls", "--json"]] {
        let outcome = outcome(&mut distlock_at(&server.url(), arguments)).await;
        assert_eq!(outcome.status, 0);
        assert!(outcome.stdout.contains("pod-7"), "{}", outcome.stdout);
        assert!(!outcome.stdout.contains(token) && token.len() > 20, "{}", outcome.stdout);
    }
}

#[tokio::test]
async fn wait_returns_when_the_key_is_free() {
    let server = RedisServer::start();
    let held = hold(&server, "order:42").await;
    let over = outcome(&mut distlock_at(&server.url(), &["wait", "order:42", "--timeout", "300ms"])).await;
    assert_eq!(over.status, 75);
    assert!(over.stderr.contains("`order:42` is still held by pod-7"), "{}", over.stderr);
    let mut waiter = Running::start_without_waiting(&mut distlock_at(&server.url(), &["wait", "order:42"]));
    held.signal("TERM").await;
    assert_eq!(waiter.exited().await, (0, String::new()));
    assert!(!server.has("lock:order:42").await);
}

#[tokio::test]
async fn wait_returns_when_all_permits_are_free() {
    let server = RedisServer::start();
    let locks = distlock_core::LockManager::connect(server.url()).await.unwrap();
    let take = || locks.lock("backup").permits(3).acquire();
    let (first, second) = (take().await.unwrap(), take().await.unwrap());
    first.release().await.unwrap();
    let arguments = ["wait", "backup", "--timeout", "300ms", "--json"];
    let over = outcome(&mut distlock_at(&server.url(), &arguments)).await;
    assert_eq!((over.status, &parse(&over.stdout)["holder"]["permit"]), (75, &1.into()), "{}", over.stdout);
    let mut waiter = Running::start_without_waiting(&mut distlock_at(&server.url(), &["wait", "backup"]));
    second.release().await.unwrap();
    assert_eq!(waiter.exited().await, (0, String::new()));
}

#[tokio::test]
async fn wait_goes_on_while_the_server_is_restarted() {
    let mut server = RedisServer::start();
    server.command::<()>(&["SET", "lock:order:42", "1"]).await;
    let mut waiter = Running::start_without_waiting(&mut distlock_at(&server.url(), &["wait", "order:42"]));
    eventually(SOON, async || server.calls(&["pttl"]).await > 2).await;
    server.stop();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(waiter.child.try_wait().expect("a status").is_none(), "it gave up");
    // The server restarts without the key, because nothing was persisted.
    server.restart();
    assert_eq!(waiter.exited().await, (0, String::new()));
}

#[tokio::test]
async fn forget_lets_a_job_run_again_and_leaves_the_holder_alone() {
    let server = RedisServer::start();
    let outcome_of = async |arguments: &[&str]| outcome(&mut distlock_at(&server.url(), arguments)).await;
    let job = ["run", "nightly", "--once", "20h", "--", "echo", "ran"];
    assert_eq!(outcome_of(&job).await.stdout, "ran\n");
    let locks = distlock_core::LockManager::connect(server.url()).await.unwrap();
    let holder = locks.lock("nightly").acquire().await.unwrap();
    let removed = outcome_of(&["forget", "nightly"]).await;
    assert!(removed.status == 0 && removed.stdout.starts_with("removed "), "{}", removed.stderr);
    let missing = outcome_of(&["forget", "nightly"]).await;
    assert_eq!((missing.status, &*missing.stdout), (1, "`nightly` has no completion record\n"));
    assert!(missing.stderr.contains("looked for `lock:nightly`"), "{}", missing.stderr);
    holder.release().await.expect("the lease is intact");
    assert_eq!(outcome_of(&job).await.stdout, "ran\n");
    assert_eq!(parse(&outcome_of(&["forget", "nightly", "--json"]).await.stdout)["removed"], true);
}

#[tokio::test]
async fn break_ends_the_lease_of_the_holder_that_was_seen_and_of_no_other() {
    let server = RedisServer::start();
    let mut held = hold(&server, "order:42").await;
    let outcome_of = async |arguments: &[&str]| outcome(&mut distlock_at(&server.url(), arguments)).await;
    let unconfirmed = outcome_of(&["break", "order:42"]).await;
    assert_eq!(unconfirmed.status, 64);
    assert!(
        unconfirmed.stderr.contains("add `--yes --id ") && unconfirmed.stderr.contains("pod-7"),
        "{}",
        unconfirmed.stderr
    );
    let other = "0".repeat(40);
    let refused = outcome_of(&["break", "order:42", "--yes", "--id", &other]).await;
    assert_eq!(refused.status, 75, "{}", refused.stderr);
    assert!(server.has("lock:order:42").await);
    let id = parse(&outcome_of(&["who", "order:42", "--json"]).await.stdout)["id"].clone();
    let broken = outcome_of(&["break", "order:42", "--yes", "--id", id.as_str().expect("an id")]).await;
    assert_eq!(broken.status, 0, "{}", broken.stderr);
    eventually(SOON, async || !server.has("lock:order:42").await).await;
    assert_eq!(held.exited().await.0, 74, "its command is stopped at the next renewal");
    assert_eq!(outcome_of(&["break", "order:42", "--yes"]).await.status, 1);
}

/// An operator takes a payment for stuck. It finishes before they have confirmed the break.
#[tokio::test]
async fn the_flags_that_break_suggests_remove_only_the_holder_that_it_showed() {
    let server = RedisServer::start();
    let locks = distlock_core::LockManager::connect(server.url()).await.unwrap();
    let pay = || locks.lock("payment").once(Duration::from_secs(600)).acquire_once();
    let break_with = async |flags: &[&str]| {
        outcome(&mut distlock_at(&server.url(), &[&["break", "payment"], flags].concat())).await
    };

    let first = pay().await.unwrap();
    let prompt = break_with(&[]).await;
    assert_eq!(break_with(&prompt.suggested_flags()).await.status, 0);
    first.renew().await.unwrap_err();

    let second = pay().await.unwrap();
    assert_eq!(break_with(&prompt.suggested_flags()).await.status, 75, "the key has another holder");
    let stale = break_with(&prompt.suggested_flags()[1..]).await;
    assert!(stale.status == 64 && !stale.stderr.contains("--yes"), "{}", stale.stderr);

    let prompt = break_with(&[]).await;
    second.complete().await.unwrap();
    assert_eq!(break_with(&prompt.suggested_flags()).await.status, 75, "the payment has finished");
    assert!(matches!(pay().await, Err(distlock_core::LockError::AlreadyDone { .. })));
}

#[tokio::test]
async fn break_refuses_to_delete_a_completion_record_and_names_forget() {
    let (redis, postgres, directory) = (RedisServer::start(), PostgresServer::start(), TempDir::new());
    for url in [redis.url(), postgres.url(), directory.lock_url()] {
        let outcome_of = async |arguments: &[&str]| outcome(&mut distlock_at(&url, arguments)).await;
        let job = ["run", "job", "--once", "20h", "--", "echo", "ran"];
        assert_eq!(outcome_of(&job).await.stdout, "ran\n", "{url}");
        let record = parse(&outcome_of(&["who", "job", "--json"]).await.stdout);
        let id = record["id"].as_str().expect("an id");
        for (flags, status) in
            [(&[][..], 64), (&["--yes"], 75), (&["--yes", "--json"], 75), (&["--yes", "--id", id], 75)]
        {
            let refused = outcome_of(&[&["break", "job"], flags].concat()).await;
            let case = format!("{url} {flags:?}: {}", refused.stderr);
            assert_eq!((refused.status, &*refused.stdout), (status, ""), "{case}");
            assert!(
                refused.stderr.contains("`distlock forget`") && !refused.stderr.contains("--yes"),
                "{case}"
            );
            let repeated = outcome_of(&job).await;
            assert_eq!((repeated.status, &*repeated.stdout), (75, ""), "{case}");
        }
    }
}

#[tokio::test]
async fn each_holder_of_a_permit_is_shown_and_can_be_broken() {
    let server = RedisServer::start();
    let locks = distlock_core::LockManager::connect(server.url()).await.unwrap();
    let take = || locks.lock("provider").permits(3).acquire();
    let held = [take().await.unwrap(), take().await.unwrap(), take().await.unwrap()];
    let outcome_of = async |arguments: &[&str]| outcome(&mut distlock_at(&server.url(), arguments)).await;
    let table = outcome_of(&["ls"]).await.stdout;
    assert!(table.lines().count() == 2 && table.contains("\nprovider  3 held  "), "{table}");
    let objects = outcome_of(&["who", "provider", "--json"]).await.stdout;
    let objects: Vec<Value> =
        serde_json::Deserializer::from_str(&objects).into_iter().collect::<Result<_, _>>().unwrap();
    assert_eq!(objects.iter().map(|object| &object["permit"]).collect::<Vec<_>>(), [0, 1, 2]);
    let which = outcome_of(&["break", "provider", "--yes"]).await;
    assert_eq!(which.status, 64);
    assert!(which.stderr.contains("has 3 holders"), "{}", which.stderr);
    let broken =
        outcome_of(&["break", "provider", "--yes", "--id", objects[1]["id"].as_str().unwrap()]).await;
    assert_eq!(broken.status, 0, "{}", broken.stderr);
    assert!(held[0].renew().await.is_ok() && held[1].renew().await.is_err());
}
