//! Completion records in `ls`, `who`, `top` and `ui`: shown on request, and never in the way of the held locks.

use std::time::Duration;

use distlock_core::{LockGuard, LockManager};
use serde_json::Value;
use test_support::{RedisServer, eventually};

use crate::{
    BULK, SOON,
    process::{Running, distlock_at, outcome, outcome_within},
    terminal::Screen,
    ui::Ui,
};

const RECORDS: u64 = 100_000;
/// Long enough that no renewal is counted as a command of the CLI.
const HOUR: Duration = Duration::from_secs(3_600);

/// Completes `nightly` as `pod-7`, and holds `order:42`.
async fn complete_and_hold(server: &RedisServer) -> LockGuard {
    let locks = LockManager::connect(format!("{}?owner=pod-7", server.url())).await.unwrap();
    locks.lock("nightly").once(20 * HOUR).run_once(async { Ok::<_, ()>(()) }).await.unwrap().unwrap();
    locks.lock("order:42").ttl(HOUR).acquire().await.unwrap()
}

/// Creates records with the keys `pay:{0}` and so on. With a hash tag, a record's name needs no slot suffix.
async fn fill(server: &RedisServer) {
    const FILL: &str = "for i = ARGV[1], ARGV[1] + 1999 do \
                        redis.call('SET', 'lock:pay:{' .. i .. '}\\31d', ARGV[2], 'EX', 3600) end";
    let record = "019b5a3c-5f3f-8d2c-9d0e-0123456789ab pod-8\n{\"charge\":\"ch_3MmlLrLkdIwHu7ix0snN0B15\"}";
    for first in (0..RECORDS).step_by(2_000) {
        server.command::<()>(&["EVAL", FILL, "0", &first.to_string(), record]).await;
    }
}

async fn stat(server: &RedisServer, name: &str) -> u64 {
    let stats: String = server.command(&["INFO", "stats"]).await;
    stats.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect(name)
}

/// Asserts that the scans since the last call have cost little more than the names of the records.
async fn assert_cheap(server: &RedisServer, what: &str) {
    let commands = stat(server, "total_commands_processed").await;
    let bytes = stat(server, "total_net_output_bytes").await;
    // A live view may have scanned more than once. One scan takes about 200 pages.
    let scans = server.calls(&["scan"]).await.div_ceil(220).max(1);
    assert!(commands < scans * 350, "{what}: {commands} commands in {scans} scans");
    assert!(bytes < scans * RECORDS * 32, "{what}: {bytes} bytes in {scans} scans");
    assert!(what != "ls" || scans == 1, "{what}: {scans} scans");
    server.command::<()>(&["CONFIG", "RESETSTAT"]).await;
}

#[tokio::test]
async fn held_locks_are_shown_without_reading_100_000_records() {
    let server = RedisServer::start();
    let _held = complete_and_hold(&server).await;
    fill(&server).await;
    server.command::<()>(&["CONFIG", "RESETSTAT"]).await;

    for (arguments, lines) in [(&["ls"][..], 2), (&["ls", "--json", "--held"], 1)] {
        let listed = outcome_within(BULK, &mut distlock_at(&server.url(), arguments)).await.stdout;
        assert_eq!(listed.lines().count(), lines, "{arguments:?}");
        assert!(listed.contains("order:42"), "{listed}");
        assert_cheap(&server, "ls").await;
    }

    let mut screen = Screen::distlock(&["top", "--every", "1h"], &server.url(), 24, 100);
    screen.wait_within(BULK, |text| text.contains("order:42")).await;
    assert_cheap(&server, "top").await;

    let page = Ui::start(&server.url(), &[]).await;
    let view = page.first_view().await;
    assert_eq!((&view["matches"], &view["rows"][0]["key"]), (&1.into(), &"order:42".into()));
    assert_cheap(&server, "ui").await;

    // A page that shows the records does not delay a page that shows the locks.
    page.get("view?show=records").await;
    eventually(SOON, async || server.calls(&["getrange"]).await > 0).await;
    // A new filter needs a new scan.
    assert_eq!(page.view_at("view?filter=order", |_| true).await["holders"], 1);
    assert!(server.calls(&["getrange"]).await < RECORDS);
}

#[tokio::test]
async fn ls_prints_the_held_locks_before_100_000_records() {
    let server = RedisServer::start();
    let _held = complete_and_hold(&server).await;
    fill(&server).await;
    let mut listing = Running::start_without_waiting(&mut distlock_at(&server.url(), &["ls", "--all"]));
    assert!(listing.line_within(BULK).await.unwrap().starts_with("KEY"));
    assert!(listing.line().await.unwrap().starts_with("order:42"));
    assert!(server.calls(&["getrange"]).await < RECORDS);
}

#[tokio::test]
async fn ls_shows_records_on_request_and_in_json() {
    let server = RedisServer::start();
    let _held = complete_and_hold(&server).await;
    let ls =
        async |flags: &[&str]| outcome(&mut distlock_at(&server.url(), &[&["ls"], flags].concat())).await;
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");

    let done: Vec<_> = ls(&["--done"]).await.stdout.lines().map(words).collect();
    assert_eq!((done.len(), &*done[0]), (2, "KEY COMPLETED BY STARTED EXPIRES IN"), "{done:?}");
    assert!(done[1].starts_with("nightly pod-7 ") && done[1].contains("s ago 19h 59m"), "{done:?}");
    let all = ls(&["--all"]).await.stdout;
    let keys: Vec<_> = all.lines().map(|line| line.split(' ').next().unwrap()).collect();
    assert_eq!(keys, ["KEY", "order:42", "", "KEY", "nightly"], "{all}");
    assert_eq!(ls(&["--held", "--done"]).await.status, 64);

    for (flags, expected) in [
        (&["--json"][..], &["done", "exclusive"][..]),
        (&["--json", "--all"], &["done", "exclusive"]),
        (&["--json", "--held"], &["exclusive"]),
        (&["--json", "--done"], &["done"]),
    ] {
        let listed = ls(flags).await.stdout;
        let objects: Vec<Value> = listed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let mut kinds: Vec<_> = objects.iter().map(|object| object["kind"].as_str().unwrap()).collect();
        kinds.sort_unstable();
        assert_eq!(kinds, expected, "{flags:?}");
        assert!(objects.iter().all(|object| object["since_unix_ms"].is_null() == (object["kind"] == "done")));
    }

    let mut screen = Screen::distlock(&["ls", "nightly"], &server.url(), 24, 100);
    assert_eq!(screen.exited().await, 0);
    assert!(screen.text().contains("add `--done`"), "{}", screen.text());
}

#[tokio::test]
async fn who_shows_a_record_as_a_free_key_and_when_its_call_started() {
    let server = RedisServer::start();
    let _held = complete_and_hold(&server).await;
    let who = outcome(&mut distlock_at(&server.url(), &["who", "nightly"])).await;
    let lines: Vec<_> = who.stdout.lines().collect();
    assert_eq!((who.status, lines.len(), lines[1]), (1, 5, "state       free, completed by pod-7"));
    assert!(lines[2].starts_with("started ") && lines[2].ends_with("s ago"), "{lines:?}");
    assert_eq!(lines[3], "expires in  19h 59m");
}

#[tokio::test]
async fn top_switches_between_locks_and_records() {
    let server = RedisServer::start();
    let _held = complete_and_hold(&server).await;
    let mut screen = Screen::distlock(&["top", "--done", "--every", "1h"], &server.url(), 24, 100);
    let shows_records = |text: &str| {
        ["completion records 1", "COMPLETED BY", "nightly", "s ago", "19h 59m"]
            .iter()
            .all(|part| text.contains(part))
            && !["order:42", "LEASE", "\u{2501}"].iter().any(|part| text.contains(part))
    };
    screen.wait_for(shows_records).await;
    screen.press("d").await;
    screen.wait_for(|text| text.contains("order:42") && !text.contains("nightly")).await;
    screen.press("d").await;
    screen.wait_for(shows_records).await;
}

#[tokio::test]
async fn ui_shows_the_newest_records_first() {
    let server = RedisServer::start();
    let _held = complete_and_hold(&server).await;
    server.command::<()>(&["SET", "lock:{a}\x1fd", "00000000-0001-8d2c-9d0e-0123456789ab pod-8\n"]).await;
    server
        .command::<()>(&["SET", "lock:a\x1f\x1fd", "a lock whose key looks like the name of a record"])
        .await;
    let page = Ui::start(&server.url(), &[]).await;
    let keys = |view: &Value| {
        view["rows"].as_array().unwrap().iter().map(|row| row["key"].clone()).collect::<Vec<_>>()
    };
    let view = page.view_at("view?show=records", |_| true).await;
    assert_eq!(keys(&view), ["nightly", "{a}"]);
    assert_eq!((&view["records"], &view["rows"][1]["started_unix_ms"]), (&2.into(), &1.into()));
    assert_eq!(keys(&page.first_view().await), ["a\x1fd", "order:42"]);
}
