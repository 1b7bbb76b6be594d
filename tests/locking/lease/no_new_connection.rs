//! A held lock survives as long as the connection that acquired it works, even if no other can be opened.

use std::time::Duration;

use distlock::{LockError, LockGuard, LockManager, LostReason};
use futures_util::future::join_all;
use test_support::{DelayingProxy, Delays, Proxy, RedisCluster, RedisServer, in_time};
use tokio::{net::TcpListener, time::sleep};

use super::SOON;
use crate::long_timeouts;

const TTL: Duration = Duration::from_secs(2);

async fn acquire(url: String) -> LockGuard {
    long_timeouts::connect(&url).await.unwrap().lock("k").ttl(TTL).acquire().await.unwrap()
}

async fn outlives_its_ttl(guard: LockGuard) {
    guard.run(sleep(TTL * 2)).await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_lock_survives_a_full_server_and_a_changed_password() {
    // Starting a server blocks the test's thread, so both start before a connection can time out.
    let cases =
        [["maxclients", "1"], ["requirepass", "rotated"]].map(|change| (change, RedisServer::start()));
    join_all(cases.map(async |([setting, value], server)| {
        let guard = acquire(server.url()).await;
        server.command::<()>(&["CONFIG", "SET", setting, value]).await;
        outlives_its_ttl(guard).await;
    }))
    .await;
}

#[tokio::test]
async fn a_redlock_survives_full_servers_and_the_manager_stays_usable() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let hosts = servers.each_ref().map(|server| format!("127.0.0.1:{}", server.port())).join(",");
    let builder = long_timeouts::builder().url(format!("redlock://{hosts}")).restart_delay(Duration::ZERO);
    let locks = builder.ttl(TTL).connect().await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    for server in &servers {
        server.command::<()>(&["CONFIG", "SET", "maxclients", "1"]).await;
    }
    outlives_its_ttl(guard).await;
    locks.lock("next").run(async {}).await.unwrap();
}

#[tokio::test]
async fn a_lock_survives_a_full_cluster() {
    let cluster = tokio::task::spawn_blocking(RedisCluster::start).await.unwrap();
    let guard = acquire(cluster.url()).await;
    for url in cluster.urls() {
        let mut connection = redis::Client::open(url).unwrap().get_connection().unwrap();
        redis::cmd("CONFIG").arg(("SET", "maxclients", 1)).exec(&mut connection).unwrap();
    }
    outlives_its_ttl(guard).await;
}

/// There are over twice as many leases as the renewal thread has renewals in flight.
#[tokio::test]
async fn many_locks_survive_while_new_connections_hang() {
    // Each round of renewals must fit into a third of the TTL.
    let ttl = Duration::from_secs(10);
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    let locks = LockManager::connect(proxy.url() + "?connect_timeout=1m&response_timeout=1m").await.unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy.redirect(silent.local_addr().unwrap().port());
    let guards = join_all((0..1100).map(|key| locks.lock(key.to_string()).ttl(ttl).acquire())).await;
    sleep(ttl * 3 / 2).await;
    assert_eq!(guards.iter().filter(|guard| !guard.as_ref().unwrap().is_held()).count(), 0);
}

/// Only the renewal thread can help here, so its first timeout must not abort the connection attempt.
#[test]
fn a_blocked_runtime_keeps_its_lock_when_connecting_takes_over_a_third_of_the_ttl() {
    let ttl = Duration::from_secs(6);
    let server = RedisServer::start();
    let network = tokio::runtime::Runtime::new().unwrap();
    let delays = Delays { connect: ttl * 2 / 5, ..Delays::default() };
    let proxy = network.block_on(DelayingProxy::to(server.port(), delays));
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let locks =
            LockManager::connect(proxy.url() + "?connect_timeout=10s&response_timeout=10s").await.unwrap();
        locks.lock("k").ttl(ttl).run(async { std::thread::sleep(ttl * 5 / 4) }).await.unwrap();
    });
}

#[tokio::test]
async fn a_lost_lock_names_why_its_renewals_failed() {
    let server = RedisServer::start();
    let guard = acquire(server.url()).await;
    server.command::<()>(&["ACL", "SETUSER", "default", "-eval", "-evalsha", "-set"]).await;
    let error = guard.run(sleep(SOON)).await.unwrap_err();
    assert!(matches!(error, LockError::Lost { reason: LostReason::Expired, .. }), "{error:?}");
    let message = error.to_string();
    assert!(message.contains("the last renewal failed") && message.contains("NOPERM"), "{message}");
}

/// The first call stays alive but is not polled, like a call that passed its request on to the next waiter.
#[tokio::test]
async fn a_call_that_is_no_longer_polled_does_not_block_the_connection_that_it_began_to_open() {
    let server = RedisServer::start();
    let locks = long_timeouts::builder().url(server.url()).connect_timeout(10 * SOON).build().unwrap();
    let mut stalled = Box::pin(locks.lock("stalled").acquire());
    assert!(futures_util::FutureExt::now_or_never(&mut stalled).is_none());
    in_time(SOON, locks.lock("other").run(async {})).await.unwrap();
}
