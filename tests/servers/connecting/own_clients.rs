//! Clients and connections that the user made.

use std::time::Duration;

use distlock::{LockError, LockManager, LockManagerBuilder};
use redis::{
    Arg, Client, Cmd, Pipeline, RedisFuture, Value,
    aio::{ConnectionLike, ConnectionManager, MultiplexedConnection},
    cluster::ClusterClient,
};
use test_support::{RedisCluster, RedisServer, eventually, in_time};
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::sleep,
};

use super::{SOON, key_is_handed_over};
use crate::{dropped_guards::assert_background_releases_stay_ahead, long_timeouts};

fn client(server: &RedisServer) -> Client {
    Client::open(server.url()).unwrap()
}

async fn multiplexed(server: &RedisServer) -> MultiplexedConnection {
    client(server).get_multiplexed_async_connection_with_config(&long_timeouts::config()).await.unwrap()
}

async fn managed(server: &RedisServer) -> ConnectionManager {
    let config = redis::aio::ConnectionManagerConfig::new()
        .set_connection_timeout(Some(SOON))
        .set_response_timeout(Some(SOON));
    ConnectionManager::new_with_config(client(server), config).await.unwrap()
}

fn cluster_client(cluster: &RedisCluster) -> ClusterClient {
    ClusterClient::builder(cluster.urls()).connection_timeout(SOON).response_timeout(SOON).build().unwrap()
}

#[tokio::test]
async fn a_client_has_a_wait_channel_of_its_own() {
    let server = RedisServer::start();
    let one = long_timeouts::builder().client(client(&server)).connect().await.unwrap();
    let other = long_timeouts::builder().client(client(&server)).build().unwrap();
    key_is_handed_over(&server, &one, &other).await;
}

#[tokio::test]
async fn a_client_has_the_settings_of_the_builder() {
    let server = RedisServer::start();
    settings_are_used(&server, long_timeouts::builder().client(client(&server))).await;
    let error = long_timeouts::builder().client(client(&server)).response_timeout(Duration::ZERO).build();
    assert!(matches!(error.unwrap_err(), LockError::Config { .. }));
}

#[tokio::test]
async fn a_connection_has_the_settings_of_the_builder() {
    let server = RedisServer::start();
    let connection = multiplexed(&server).await;
    settings_are_used(&server, LockManager::builder().connection(connection)).await;
    let connection = managed(&server).await;
    settings_are_used(&server, LockManager::builder().connection(connection)).await;
}

/// redis-rs only queues 50 commands by default, so with more tasks, one poll does not always send a release.
#[tokio::test(flavor = "multi_thread")]
async fn no_call_overtakes_the_background_release_before_it_on_a_crowded_connection() {
    let server = RedisServer::start();
    let builders = [
        LockManager::builder().connection(multiplexed(&server).await),
        LockManager::builder().connection(managed(&server).await),
    ];
    for (number, builder) in builders.into_iter().enumerate() {
        let locks = builder.connect().await.unwrap();
        let task = |task| assert_background_releases_stay_ahead(locks.lock(format!("{number}:{task}")));
        (0..200).map(task).collect::<JoinSet<_>>().join_all().await;
    }
}

#[tokio::test]
async fn a_connection_that_cannot_be_used_is_found_at_connect() {
    let mut server = RedisServer::start();
    let connection = multiplexed(&server).await;
    server.stop();
    let error = LockManager::builder().connection(connection).connect().await.unwrap_err();
    assert!(matches!(error, LockError::Store { .. }), "{error}");
}

/// Otherwise each call would leave a release behind, for which a shutdown waits.
#[tokio::test]
async fn a_call_over_a_closed_connection_knows_that_it_has_sent_nothing() {
    let mut server = RedisServer::start();
    let mut connection = multiplexed(&server).await;
    let locks = LockManager::builder().connection(connection.clone()).connect().await.unwrap();
    server.stop();
    redis::cmd("PING").exec_async(&mut connection).await.unwrap_err();
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(matches!(&error, LockError::Store { source, .. } if !source.outcome_unknown()), "{error:#?}");
}

#[tokio::test]
async fn a_server_that_is_not_fit_is_found_at_the_first_use_of_a_connection() {
    let no_get = RedisServer::start_with(&["--rename-command", "GET", "unknown"]);
    for (server, reason) in [(&no_get, "GET"), (&RedisServer::start_sentinel(), "redis-sentinel://")] {
        let connection = multiplexed(server).await;
        refused(connection, reason).await;
    }
    let cluster = spawn_blocking(crate::cluster::start_stable).await.unwrap();
    let node = multiplexed(&cluster.servers()[1]).await;
    refused(node, "`redis-cluster://host`").await;
    // A connection to the whole of it.
    for server in cluster.servers() {
        server.command::<()>(&["ACL", "SETUSER", "default", "-get"]).await;
    }
    refused(cluster_client(&cluster).get_async_connection().await.unwrap(), "`+get`").await;
}

/// The connection cannot be used for locks, because of this.
async fn refused<C>(connection: C, reason: &str)
where
    C: redis::aio::ConnectionLike + Clone + Send + Sync + 'static,
{
    let builder = || LockManager::builder().connection(connection.clone());
    let at_connect = builder().connect().await.unwrap_err();
    let at_first_use = builder().build().unwrap().lock("k").acquire().await.unwrap_err();
    for error in [at_connect, at_first_use] {
        assert!(matches!(&error, LockError::Config { reason: why, .. } if why.contains(reason)), "{error}");
    }
}

/// Each key is at the primary of its slot, and waiters poll.
#[tokio::test]
async fn a_connection_to_a_cluster_has_all_that_locks_need() {
    let cluster = spawn_blocking(crate::cluster::start_stable).await.unwrap();
    let connect = async || {
        let connection = cluster_client(&cluster).get_async_connection().await.unwrap();
        LockManager::builder()
            .connection(connection)
            .accept_risk(distlock::Risk::ClusterConnection)
            .connect()
            .await
            .unwrap()
    };
    let (one, other) = (connect().await, connect().await);
    for primary in 0..3 {
        let name = cluster.name_at("k", primary).await;
        let held = one.lock(&name).fenced().acquire().await.unwrap();
        assert!(cluster.servers()[primary].has(&format!("lock:{name}")).await);
        held.renew().await.unwrap();
        let busy = other.lock(&name).acquire().await.unwrap_err();
        assert!(matches!(busy, LockError::Busy { .. }), "{busy}");
        let waiter = tokio::spawn(other.lock(&name).fenced().wait(Duration::from_secs(60)).acquire());
        let before = held.fencing_token().unwrap();
        held.release().await.unwrap();
        let next = in_time(SOON, waiter).await.unwrap().unwrap();
        assert!(next.fencing_token().unwrap() > before);
        next.release().await.unwrap();
    }
}

#[tokio::test]
async fn waiters_over_a_connection_of_the_users_own_get_the_key() {
    let server = RedisServer::start();
    let connection = managed(&server).await;
    let locks = LockManager::builder().connection(connection).build().unwrap();
    let holder = long_timeouts::connect(server.url()).await.unwrap().lock("k").acquire().await.unwrap();
    let acquire = locks.lock("k").wait(Duration::from_secs(60)).acquire();
    let waiter = tokio::spawn(async { acquire.await.unwrap() });
    tokio::time::sleep(Duration::from_millis(50)).await;
    holder.release().await.unwrap();
    in_time(SOON, waiter).await.unwrap().release().await.unwrap();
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

/// Sends scripts late, as a full queue can. Before Redis 8.4, a release is a script, and an acquire is not.
#[derive(Clone)]
struct LateScripts(MultiplexedConnection);

impl ConnectionLike for LateScripts {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        Box::pin(async move {
            if matches!(command.args_iter().next(), Some(Arg::Simple(b"EVAL" | b"EVALSHA"))) {
                sleep(Duration::from_millis(20)).await;
            }
            self.0.req_packed_command(command).await
        })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        self.0.req_packed_commands(pipeline, offset, count)
    }

    fn get_db(&self) -> i64 {
        self.0.get_db()
    }
}

#[tokio::test]
async fn a_call_waits_for_a_background_release_that_the_connection_sends_late() {
    let server = RedisServer::start();
    let connection = LateScripts(multiplexed(&server).await);
    let locks = LockManager::builder().connection(connection).connect().await.unwrap();
    assert_background_releases_stay_ahead(locks.lock("k")).await;
}
