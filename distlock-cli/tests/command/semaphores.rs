//! A semaphore is one row in `ls`, `top` and `ui`, and `who` shows its holders.

use distlock_core::{LockGuard, LockManager};
use test_support::{PostgresServer, RedisServer, eventually};

use crate::{
    BULK, SOON,
    process::{Running, distlock_at, outcome, outcome_within},
    terminal::Screen,
    ui::Ui,
};

/// Holds `count` permits of a semaphore, as `pod-0`, `pod-1` and so on.
async fn hold(server: &RedisServer, key: &str, count: usize) -> Vec<LockGuard> {
    let mut guards = Vec::new();
    for number in 0..count {
        let locks = LockManager::connect(format!("{}?owner=pod-{number}", server.url())).await.unwrap();
        guards.push(locks.lock(key).permits(count).acquire().await.unwrap());
    }
    guards
}

#[tokio::test]
async fn a_semaphore_with_waiters_is_one_row_with_its_total() {
    let server = RedisServer::start();
    let _held = hold(&server, "provider", 3).await;
    let waiter = ["run", "provider", "--permits", "3", "--wait", "forever", "--", "true"];
    let _waiters = [(); 2].map(|()| Running::start_without_waiting(&mut distlock_at(&server.url(), &waiter)));
    eventually(SOON, async || server.waiters_of("lock:provider").await == 2).await;
    let summary = "3 of 3 held, 2 waiting";

    let table = outcome(&mut distlock_at(&server.url(), &["ls"])).await.stdout;
    assert!(table.lines().count() == 2 && table.contains(summary), "{table}");
    let objects = outcome(&mut distlock_at(&server.url(), &["ls", "--json"])).await.stdout;
    assert_eq!(objects.lines().count(), 3, "JSON has one object per holder");

    let who = outcome(&mut distlock_at(&server.url(), &["who", "provider"])).await.stdout;
    let blocks: Vec<_> = who.split("\n\n").collect();
    let start = "key         provider\nsemaphore   3 of 3 held\nwaiting     2 processes (longest wait ";
    assert!(blocks.len() == 4 && blocks[0].starts_with(start), "{who}");
    assert!(
        blocks[3].starts_with("permit      2\nholder      pod-2\n") && !who.contains("exclusive"),
        "{who}"
    );

    let mut screen = Screen::distlock(&["top"], &server.url(), 24, 80);
    screen.wait_for(|text| text.contains(summary) && text.contains("holders 3   waiters 2")).await;
    assert_eq!(screen.text().matches("provider").count(), 1, "{}", screen.text());

    // The filter searches the label of every holder.
    let page = Ui::start(&server.url(), &[]).await;
    let view = page.view_at("view?filter=pod-2", |_| true).await;
    assert_eq!((&view["matches"], &view["rows"][0]["summary"]), (&1.into(), &summary.into()), "{view}");
    assert_eq!(view["rows"][0]["holders"][1]["label"], "pod-1");
}

#[tokio::test]
async fn a_semaphore_is_one_row_among_more_locks_than_are_buffered() {
    const SEMAPHORES: usize = 40;
    // Enough for two batches of `ls`. The permits of each semaphore are scattered among these keys.
    const FILL: &str = "for i = ARGV[1], ARGV[1] + 999 do redis.call('SET', 'lock:order:' .. i, 'x') end";
    let server = RedisServer::start();
    for first in (0..13_000).step_by(1_000) {
        server.command::<()>(&["EVAL", FILL, "0", &first.to_string()]).await;
    }
    let locks = LockManager::connect(server.url()).await.unwrap();
    let mut held = Vec::new();
    for number in 0..2 * SEMAPHORES {
        held.push(locks.lock(format!("a:{}", number / 2)).permits(2).acquire().await.unwrap());
    }

    let table = outcome_within(BULK, &mut distlock_at(&server.url(), &["ls"])).await.stdout;
    let rows: Vec<_> = table.lines().filter(|line| line.starts_with("a:")).collect();
    assert!(rows.len() == SEMAPHORES && rows.iter().all(|row| row.contains(" 2 held ")), "{rows:#?}");
    assert_eq!(table.matches("KEY").count(), 1);

    // The first scan has to search for the semaphores, and the second one knows them from the first. A new
    // filter needs a new scan.
    let page = Ui::start(&server.url(), &[]).await;
    for (path, matches) in [("view?filter=a:", SEMAPHORES), ("view?filter=a:1", 11)] {
        let view = page.view_at(path, |_| true).await;
        assert_eq!(view["matches"], matches);
        assert!(view["rows"].as_array().unwrap().iter().all(|row| row["summary"] == "2 held"), "{view}");
    }
}

async fn every_subcommand_works_on_a_large_semaphore(url: &str) {
    let cli = async |arguments: &[&str]| outcome(&mut distlock_at(url, arguments)).await;
    let manager =
        |owner| LockManager::builder().url(url).owner(owner).response_timeout(SOON).ttl(BULK).connect();
    let (locks, mut guards) = (manager("pod").await.unwrap(), Vec::new());
    for _ in 0..300 {
        guards.push(locks.lock("provider").permits(300).acquire().await.unwrap());
    }
    guards.sort_by_key(LockGuard::permit);
    let run = |permits| ["run", "provider", "--permits", permits, "--", "sh", "-c", "echo $DISTLOCK_PERMIT"];
    assert_eq!(cli(&run("300")).await.status, 75);
    let permit: usize = cli(&run("10000")).await.stdout.trim().parse().unwrap();
    assert!((300..10_000).contains(&permit), "{permit}");

    // The last permit gets another label, and permit 0 becomes free.
    guards.pop().unwrap().release().await.unwrap();
    let last =
        manager("straggler").await.unwrap().lock("provider").permits(300).wait(SOON).acquire().await.unwrap();
    guards.remove(0).release().await.unwrap();

    let table = cli(&["ls"]).await.stdout;
    assert!(table.lines().count() == 2 && table.contains(" 299 held "), "{table}");
    assert_eq!(cli(&["ls", "--json"]).await.stdout.lines().count(), 299);
    let who = cli(&["who", "provider"]).await;
    assert!(
        who.stdout.contains("semaphore   299 held") && who.stdout.matches("permit ").count() == 1,
        "{}",
        who.stdout
    );
    assert!(who.stderr.contains("add `--json` to list all holders"), "{}", who.stderr);
    assert_eq!(cli(&["who", "provider", "--json"]).await.stdout.matches("\"permit\"").count(), 299);
    Screen::distlock(&["top"], url, 24, 80).wait_for(|text| text.contains("299 held")).await;

    let page = Ui::start(url, &[]).await;
    let row = page.view_at("view", |_| true).await["rows"][0].take();
    assert_eq!((&row["summary"], row["holders"].as_array().unwrap().len()), (&"299 held".into(), 64));
    let found = page.view_at("view?filter=straggler", |_| true).await["rows"][0]["holders"][0].take();
    assert_eq!(found["permit"], 299);

    futures_util::future::try_join_all(guards.into_iter().map(LockGuard::release)).await.unwrap();
    assert_eq!(cli(&["wait", "provider", "--timeout", "1ms"]).await.status, 75);
    let broken = cli(&["break", "provider", "--yes", "--id", found["id"].as_str().unwrap()]).await;
    assert!(broken.status == 0 && last.renew().await.is_err(), "{}", broken.stderr);
    assert_eq!(cli(&["wait", "provider"]).await.status, 0);
}

#[tokio::test]
async fn every_subcommand_works_on_a_large_semaphore_in_redis() {
    let server = RedisServer::start();
    every_subcommand_works_on_a_large_semaphore(&server.url()).await;
}

#[tokio::test]
async fn every_subcommand_works_on_a_large_semaphore_in_postgres() {
    let server = PostgresServer::start();
    every_subcommand_works_on_a_large_semaphore(&server.url()).await;
}
