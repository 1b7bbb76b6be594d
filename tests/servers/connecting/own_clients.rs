//! A redis-rs client that the user has created.

use std::time::Duration;

use distlock::{LockError, LockManagerBuilder};
use redis::Client;
use test_support::{RedisServer, eventually};
use tokio::task::{JoinSet, spawn_blocking};

use super::{SOON, key_is_handed_over};
use crate::{dropped_guards::assert_background_releases_stay_ahead, long_timeouts};

fn client(server: &RedisServer) -> Client {
    Client::open(server.url()).unwrap()
}

fn builder(server: &RedisServer) -> LockManagerBuilder {
    long_timeouts::builder().client(client(server))
}

#[tokio::test]
async fn a_client_has_a_wait_channel_of_its_own() {
    let server = RedisServer::start();
    let one = builder(&server).connect().await.unwrap();
    let other = builder(&server).build().unwrap();
    key_is_handed_over(&server, &one, &other).await;
}

#[tokio::test]
async fn a_client_has_the_settings_of_the_builder() {
    let server = RedisServer::start();
    settings_are_used(&server, builder(&server)).await;
    let error = builder(&server).response_timeout(Duration::ZERO).build();
    assert!(matches!(error.unwrap_err(), LockError::Config { .. }));
}

/// redis-rs only queues 50 commands by default, so with more tasks, one poll would not always send a release.
#[tokio::test(flavor = "multi_thread")]
async fn no_call_overtakes_the_background_release_before_it_on_a_crowded_connection() {
    let server = RedisServer::start();
    let locks = builder(&server).connect().await.unwrap();
    let task = |task| assert_background_releases_stay_ahead(locks.lock(format!("task:{task}")));
    (0..200).map(task).collect::<JoinSet<_>>().join_all().await;
}

#[tokio::test]
async fn a_server_that_is_down_is_found_at_connect() {
    let mut server = RedisServer::start();
    server.stop();
    let error = builder(&server).connect().await.unwrap_err();
    assert!(matches!(error, LockError::Store { .. }), "{error}");
}

/// Otherwise each call would leave a release behind, for which a shutdown waits.
#[tokio::test]
async fn a_call_over_a_closed_connection_knows_that_it_has_sent_nothing() {
    // Without RESP3, no push message reports the closed connection, so the manager keeps it.
    let mut server = RedisServer::start_with(&["--rename-command", "HELLO", "\"\""]);
    let locks = builder(&server).connect().await.unwrap();
    let config = long_timeouts::config();
    let mut witness = client(&server).get_multiplexed_async_connection_with_config(&config).await.unwrap();
    server.stop();
    // The runtime sees the end of both connections in the same turn.
    redis::cmd("PING").exec_async(&mut witness).await.unwrap_err();
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(matches!(&error, LockError::Store { source, .. } if !source.outcome_unknown()), "{error:#?}");
}

#[tokio::test]
async fn a_server_that_is_not_fit_is_found_at_the_first_use_of_a_connection() {
    let no_get = RedisServer::start_with(&["--rename-command", "GET", "unknown"]);
    assert_refused(|| builder(&no_get), "GET").await;
    let sentinel = RedisServer::start_sentinel();
    assert_refused(|| builder(&sentinel), "redis-sentinel://").await;
    let cluster = spawn_blocking(crate::cluster::start_stable).await.unwrap();
    assert_refused(|| builder(&cluster.servers()[1]), "`redis-cluster://host`").await;
    for server in cluster.servers() {
        server.command::<()>(&["ACL", "SETUSER", "default", "-get"]).await;
    }
    assert_refused(|| long_timeouts::builder().url(cluster.url()), "`+get`").await;
}

async fn assert_refused(builder: impl Fn() -> LockManagerBuilder, reason: &str) {
    let at_connect = builder().connect().await.unwrap_err();
    let at_first_use = builder().build().unwrap().lock("k").acquire().await.unwrap_err();
    for error in [at_connect, at_first_use] {
        assert!(matches!(&error, LockError::Config { reason: why, .. } if why.contains(reason)), "{error}");
    }
}

async fn settings_are_used(server: &RedisServer, builder: LockManagerBuilder) {
    let ttl = Duration::from_secs(7);
    let day = Duration::from_secs(24 * 60 * 60);
    let locks = builder.namespace("shop").ttl(ttl).fence_lifetime(day).connect().await.unwrap();
    let guard = locks.lock("k").fenced().acquire().await.unwrap();
    assert!(guard.remaining() <= ttl && guard.fencing_token().is_some());
    assert!(server.has("shop:k").await);
    let counter = server.fencing_counter_of("shop:k").await.expect("a counter");
    let lasts: u64 = server.command(&["TTL", &counter]).await;
    assert!(lasts <= day.as_secs(), "{lasts} s");
    guard.release().await.unwrap();
    eventually(SOON, async || !server.has("shop:k").await).await;
}
