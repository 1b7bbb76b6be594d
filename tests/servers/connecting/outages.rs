//! Servers that are down, come back, hang or move.

use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, StoreErrorKind};
use test_support::{Proxy, RedisServer, eventually, free_port, in_time};
use tokio::{net::TcpListener, time::sleep};

use super::{SOON, fault, lazy, wait_in_queue, works};
use crate::long_timeouts;

#[tokio::test]
async fn a_server_that_is_down_at_first_is_used_when_it_is_up() {
    let mut server = RedisServer::start();
    let locks = lazy(&server.url());
    server.stop();
    assert_eq!(fault(&locks).await, StoreErrorKind::Unreachable);
    assert_eq!(fault(&locks).await, StoreErrorKind::Unreachable);
    server.restart();
    works(&locks).await;
}

/// Windows takes longer to refuse a connection than the default `connect_timeout`, so this is its error for a server that
/// is down.
#[tokio::test]
async fn a_timeout_while_connecting_suggests_that_the_server_is_down() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    for url in [
        format!("redis://{address}"),
        format!("rediss://{address}"),
        format!("redis-cluster://{address}"),
        format!("redis-sentinel://{address}/primary"),
        format!("postgres://app@{address}/shop"),
    ] {
        let builder = LockManager::builder().url(&url).connect_timeout(Duration::from_millis(100));
        let error = builder.connect().await.unwrap_err();
        assert!(error.to_string().contains("is the server running?"), "{url}: {error}");
        assert!(error.to_string().contains("`connect_timeout`"), "{url}: {error}");
    }
}

#[tokio::test]
async fn a_server_that_goes_down_ends_the_body_and_is_used_again_when_it_is_back() {
    let mut server = RedisServer::start_with(&["--appendonly", "yes"]);
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let start = Instant::now();
    let body = locks.lock("order:42").ttl(Duration::from_millis(500)).wait(SOON).run(async {
        server.stop();
        std::future::pending::<()>().await;
    });
    assert!(matches!(body.await, Err(LockError::Lost { .. })));
    assert!(start.elapsed() < SOON);
    fault(&locks).await;
    server.restart();
    works(&locks).await;
    works(&locks).await;
}

#[tokio::test]
async fn a_restart_between_two_calls_is_not_noticed() {
    let mut server = RedisServer::start_with(&["--appendonly", "yes"]);
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    works(&locks).await;
    server.restart();
    works(&locks).await;
    // The most frequent fault: the server closes an idle connection.
    server.close_connections().await;
    works(&locks).await;
}

#[tokio::test]
async fn a_guard_does_not_notice_that_the_server_closed_an_idle_connection() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let kill = || server.close_connections();
    let guard = locks.lock("order:42").acquire().await.unwrap();
    kill().await;
    guard.renew().await.unwrap();
    kill().await;
    guard.release().await.unwrap();
    assert_eq!(server.keys().await, [""; 0], "the key is free when the release returns");
}

#[tokio::test]
async fn a_waiter_outlasts_a_restart() {
    let mut server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    server.stop();
    let waiter = tokio::spawn(locks.lock("order:42").wait(Duration::from_secs(20)).acquire());
    sleep(Duration::from_millis(100)).await;
    server.restart();
    assert!(waiter.await.unwrap().unwrap().is_held());
}

#[tokio::test]
async fn wait_forever_for_a_dead_server_ends_after_a_ttl() {
    let locks = lazy(&format!("redis://127.0.0.1:{}/", free_port()));
    let start = Instant::now();
    let waited = locks.lock("order:42").ttl(Duration::from_millis(300)).wait_forever().acquire().await;
    assert!(matches!(waited, Err(LockError::Store { .. })));
    assert!(start.elapsed() >= Duration::from_millis(300) && start.elapsed() < SOON);
}

#[tokio::test]
async fn a_hanging_server_is_given_up_after_the_response_timeout() {
    let server = RedisServer::start();
    let builder =
        LockManager::builder().url(server.url()).connect_timeout(SOON / 4).response_timeout(SOON / 4);
    let locks = builder.connect().await.unwrap();
    works(&locks).await;
    server.pause();
    assert_eq!(long_timeouts::skip(SOON, fault(&locks)).await, StoreErrorKind::TimedOut);
    let waiting = locks.lock("order:42").wait(Duration::from_millis(300)).acquire();
    long_timeouts::skip(SOON, waiting).await.unwrap_err();
    server.resume();
    // The server now runs the first request that timed out.
    eventually(SOON, || async { server.calls(&["set"]).await >= 2 }).await;
    // The second call may still be connecting, so its request can arrive at any time. Both leases are released
    // long before their TTL of 30 s.
    locks.lock("order:42").wait(SOON).acquire().await.unwrap().release().await.unwrap();
    eventually(SOON, || async { server.keys().await.is_empty() }).await;
}

#[tokio::test]
async fn a_slow_server_is_waited_for_until_the_response_timeout() {
    let server = RedisServer::start();
    let builder = long_timeouts::builder().url(server.url()).response_timeout(SOON);
    let locks = builder.connect().await.unwrap();
    server.pause();
    let slow = async {
        // Longer than the default of the response timeout.
        sleep(Duration::from_millis(1300)).await;
        server.resume();
    };
    let (guard, ()) = tokio::join!(locks.lock("order:42").acquire(), slow);
    assert!(guard.unwrap().is_held());
}

#[tokio::test]
async fn a_grant_that_arrives_after_its_ttl_is_an_error() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    let locks = long_timeouts::connect(proxy.url()).await.unwrap();
    works(&locks).await;
    let sets = server.calls(&["set"]).await;
    proxy.let_replies_flow(false);
    let call = tokio::spawn(locks.lock("order:42").ttl(Duration::from_millis(50)).acquire());
    eventually(SOON, async || server.calls(&["set"]).await > sets).await;
    sleep(Duration::from_millis(80)).await;
    proxy.let_replies_flow(true);
    let error = call.await.unwrap().unwrap_err();
    assert!(
        matches!(&error, LockError::Store { source, .. } if source.kind() == StoreErrorKind::TooLate),
        "{error}"
    );
    assert!(error.to_string().contains("increase the ttl"), "{error}");
}

#[tokio::test]
async fn connect_reports_an_unreachable_server_without_its_password() {
    let port = free_port();
    let error = long_timeouts::connect(format!("redis://:hunter2@127.0.0.1:{port}/")).await.unwrap_err();
    let text = format!("{error} {error:?}");
    assert!(
        matches!(&error, LockError::Store { source, .. } if source.kind() == StoreErrorKind::Unreachable)
    );
    assert!(error.to_string().contains(&format!("127.0.0.1:{port}")), "{error}");
    assert!(!text.contains("hunter2"), "{text}");

    // A label of a host name has at most 63 characters, so that nobody is asked for this one.
    let error = long_timeouts::connect(format!("redis://{}/", "x".repeat(64))).await.unwrap_err();
    assert!(
        matches!(&error, LockError::Store { source, .. } if source.kind() == StoreErrorKind::Unreachable),
        "{error}"
    );
}

/// After a failover the name of the host means another server, while the connection to the old server still
/// works.
#[tokio::test]
async fn a_failover_behind_a_name_is_followed() {
    let (old, new) = (RedisServer::start(), RedisServer::start());
    let name = Proxy::to(old.port()).await;
    let locks = long_timeouts::builder().url(name.url()).connect().await.unwrap();
    let guard = locks.lock("held").acquire().await.unwrap();
    old.demote().await;
    name.redirect(new.port());
    locks.lock("k").wait(SOON).run(async { assert!(new.has("lock:k").await) }).await.unwrap();
    drop(guard);
}

/// A firewall has forgotten the connection: what is sent over it is discarded, and neither side closes it.
#[tokio::test]
async fn a_silently_dropped_connection_is_replaced() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    let locks = long_timeouts::builder().url(proxy.url()).response_timeout(SOON / 4).connect().await.unwrap();
    let guard = locks.lock("held").acquire().await.unwrap();
    proxy.strand();
    assert_eq!(long_timeouts::skip(SOON, fault(&locks)).await, StoreErrorKind::TimedOut);
    works(&locks).await;
    guard.release().await.unwrap();
}

/// Lets five minutes pass in which nothing is sent, after which the network has forgotten the connections.
async fn silence(proxy: &Proxy) {
    proxy.strand();
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(300)).await;
    tokio::time::resume();
}

/// The load balancers of Azure forget a connection after four minutes of silence, and tell neither side.
#[tokio::test]
async fn a_connection_that_was_forgotten_in_silence_costs_no_call() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    // Each silence costs a quarter of the response timeout, so that timeout keeps its default.
    let locks = LockManager::builder().url(proxy.url()).connect_timeout(SOON).connect().await.unwrap();
    for _ in 0..6 {
        works(&locks).await;
        silence(&proxy).await;
    }
    let lock = locks.lock("k").ttl(Duration::from_secs(3600)).renew(false);
    let held = lock.acquire().await.unwrap();
    silence(&proxy).await;
    held.renew().await.unwrap();
    // The first of them makes the connection for waiting.
    for _ in 0..2 {
        let waited = locks.lock("k").wait(Duration::from_millis(50)).acquire().await;
        assert!(matches!(waited, Err(LockError::Busy { .. })), "{waited:?}");
        // Otherwise the key would be handed to a waiter that has left, and cannot be told.
        eventually(SOON, async || server.waiters_of("lock:k").await == 0).await;
        silence(&proxy).await;
    }
    held.release().await.unwrap();
    assert!(!server.has("lock:k").await);
}

#[tokio::test]
async fn a_connection_that_was_forgotten_in_silence_costs_no_lease_that_replicas_must_have() {
    let server = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]);
    let _replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &server.port().to_string()]);
    eventually(SOON, async || server.replicas().await == 1).await;
    let proxy = Proxy::to(server.port()).await;
    let locks =
        LockManager::builder().url(proxy.url()).connect_timeout(SOON).replicas(1).connect().await.unwrap();
    // The replica is there, and may have yet to follow.
    eventually(SOON, async || locks.lock("first").acquire().await.is_ok()).await;
    for _ in 0..2 {
        let acquire = async |key| locks.lock(key).acquire().await.unwrap().release().await.unwrap();
        tokio::join!(acquire("a"), acquire("b"), acquire("c"));
        silence(&proxy).await;
    }
}

/// The timers of this host's connections to the port, with the time that is left of each.
#[cfg(target_os = "linux")]
async fn timers_of(port: u16) -> Vec<(String, Duration)> {
    // The table lists every socket of the host, and reading it can take seconds. If that blocked the runtime, the
    // managers' commands would time out, and they would close the connections that the test counts.
    let read = tokio::task::spawn_blocking(|| std::fs::read_to_string("/proc/net/tcp"));
    let table = read.await.unwrap().unwrap();
    let rows = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[2].ends_with(&format!(":{port:04X}")) && row[3] == "01")
        .map(|row| {
            let (timer, left) = row[5].split_once(':').unwrap();
            (timer.to_owned(), Duration::from_millis(10 * u64::from_str_radix(left, 16).unwrap()))
        })
        .collect()
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn every_connection_is_probed_within_a_minute_of_silence() {
    let (server, sentinel) = (RedisServer::start(), RedisServer::start_sentinel());
    let are_probed = async |port, connections| {
        // The timer of a keepalive, and not that of a packet that is sent again.
        let is_soon = |(timer, left): &(_, _)| timer == "02" && *left <= Duration::from_secs(60);
        eventually(SOON, async || {
            let timers = timers_of(port).await;
            // Renewals have a connection of their own when the first is due.
            timers.len() >= connections && timers.iter().all(is_soon)
        })
        .await;
    };
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let held = locks.lock("k").acquire().await.unwrap();
    let waiter = wait_in_queue(&server, &locks).await;
    are_probed(server.port(), 1).await;
    let builder = long_timeouts::builder().url(server.url()).replicas(1);
    let replicated = builder.response_timeout(Duration::from_secs(2)).connect().await.unwrap();
    assert_eq!(fault(&replicated).await, StoreErrorKind::NotReplicated);
    are_probed(server.port(), 2).await;
    let port = server.port().to_string();
    sentinel.command::<()>(&["SENTINEL", "MONITOR", "orders", "127.0.0.1", &port, "1"]).await;
    let url = format!("redis-sentinel://127.0.0.1:{}/orders", sentinel.port());
    let _found = long_timeouts::connect(url).await.unwrap();
    are_probed(sentinel.port(), 1).await;
    held.release().await.unwrap();
    drop(waiter.await.unwrap());
}

#[tokio::test]
async fn callers_of_a_silent_server_do_not_wait_for_each_other() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}/", silent.local_addr().unwrap());
    let locks = LockManager::builder().url(url).connect_timeout(Duration::from_millis(200)).build().unwrap();
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..100 {
        let lock = locks.lock(format!("k{number}"));
        calls.spawn(async move { lock.acquire().await.unwrap_err() });
    }
    // One after the other, the calls would take 20 s.
    for error in in_time(Duration::from_secs(10), calls.join_all()).await {
        let LockError::Store { source, .. } = &error else { panic!("{error}") };
        assert_eq!(source.kind(), StoreErrorKind::Unreachable, "nothing was sent: {error}");
    }
    drop(silent);
}
