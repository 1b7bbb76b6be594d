//! A replica is only skipped while the sentinels or the cluster's primaries reach its primary.

use distlock::{LockManager, StoreErrorKind};
use test_support::{RedisCluster, RedisServer, Watched, eventually};
use tokio::task::spawn_blocking;

use super::{SOON, assert_fails, connect, connect_with_default_wait, works};
use crate::long_timeouts;

/// Returns servers whose sentinels keep naming the primary, whatever happens to it.
async fn watched() -> Watched {
    let watched = Watched::start_with_gates(&[]).await;
    for sentinel in &watched.sentinels {
        sentinel
            .command::<()>(&["SENTINEL", "SET", Watched::SERVICE, "down-after-milliseconds", "600000"])
            .await;
    }
    watched.servers[0].wait_for_replicas(2).await;
    watched
}

/// Returns a cluster that never fails over, and a key on its first primary. That primary's replica is the fourth server.
pub(super) async fn cluster() -> (RedisCluster, String) {
    let settings = ["--cluster-node-timeout", "15000", "--cluster-replica-no-failover", "yes"];
    let cluster = spawn_blocking(move || RedisCluster::start_with_gates(&settings)).await.unwrap();
    let key = cluster.name_at("k", 0).await;
    cluster.servers()[0].command::<()>(&["SET", &format!("{{lock:{key}}}first"), ""]).await;
    cluster.servers()[0].wait_for_replicas(1).await;
    (cluster, key)
}

/// Checks that a running process and a new one get no lock, because of these `voters`.
async fn assert_no_grants(running: &LockManager, url: &str, primary: &RedisServer, key: &str, voters: &str) {
    for locks in [running, &connect_with_default_wait(url).await] {
        assert_fails(&locks.lock(key).acquire().await.unwrap_err(), StoreErrorKind::NotReplicated, voters);
        assert!(!primary.has(&format!("lock:{key}")).await, "the grant was not released");
    }
}

#[tokio::test]
#[ignore = "needs Redis 7; older servers cannot be cut off"]
async fn a_primary_that_is_cut_off_grants_nothing_although_the_sentinels_name_it() {
    let watched = watched().await;
    let locks = connect_with_default_wait(&watched.url()).await;
    works(&locks, "k").await;
    watched.cut_off(0);
    assert_no_grants(&locks, &watched.url(), &watched.servers[0], "k", "of the 3 sentinels").await;
    watched.join_again();
    locks.lock("k").wait(SOON).run(async {}).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Redis 7; older servers cannot be cut off"]
async fn a_clusters_primary_that_is_cut_off_grants_nothing() {
    let (cluster, key) = cluster().await;
    let locks = connect_with_default_wait(&cluster.url()).await;
    works(&locks, &key).await;
    cluster.cut_off(0);
    let error = locks.lock(&key).acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "of the cluster's 3 primaries");
    assert!(!cluster.servers()[0].has(&format!("lock:{key}")).await, "the grant was not released");
}

#[tokio::test]
async fn a_cluster_skips_a_dead_replica_unless_their_number_is_set() {
    let (mut cluster, key) = cluster().await;
    let locks = connect(cluster.url()).await;
    let fixed = connect_with_default_wait(&format!("{}?replicas=1", cluster.url())).await;
    works(&locks, &key).await;
    works(&fixed, &key).await;
    cluster.servers_mut()[3].stop();
    locks.lock(&key).ttl(SOON * 2).run(async {}).await.unwrap();
    connect(cluster.url()).await.lock(&key).ttl(SOON * 2).run(async {}).await.unwrap();
    let error = fixed.lock(&key).acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "0 of the 1 required replicas");
}

#[tokio::test]
async fn without_most_sentinels_a_dead_replica_only_stops_new_processes() {
    let mut watched = watched().await;
    let running = connect(watched.url()).await;
    watched.servers[2].stop();
    works(&running, "k").await;
    works(&connect(watched.url()).await, "k").await;

    watched.sentinels[1..].iter_mut().for_each(RedisServer::stop);
    // The process also goes on when it needs a new connection.
    watched.servers[0].close_connections().await;
    works(&running, "k").await;
    let new = connect_with_default_wait(&watched.url()).await;
    let error = new.lock("k").acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "of the 3 sentinels");
}

/// With the other sentinels out of reach, the listed one may be cut off together with the primary.
#[tokio::test]
async fn the_sentinels_that_the_url_does_not_list_count_too() {
    let mut watched = watched().await;
    let url = format!("redis-sentinel://127.0.0.1:{}/{}", watched.sentinels[0].port(), Watched::SERVICE);
    let locks = connect(&url).await;
    watched.servers[2].stop();
    works(&locks, "k").await;

    let locks = connect_with_default_wait(&url).await;
    locks.lock("k").wait(SOON).run(async {}).await.unwrap();
    watched.sentinels[1..].iter_mut().for_each(RedisServer::stop);
    watched.servers[1].stop();
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "only 1 of the 3 sentinels");
}

#[tokio::test]
async fn without_most_sentinels_a_new_process_works_if_no_replica_is_missing() {
    let mut watched = watched().await;
    watched.sentinels[1..].iter_mut().for_each(RedisServer::stop);
    works(&connect(watched.url()).await, "k").await;
}

/// The old primary no longer lists the promoted replica, so only the sentinels know that one is missing.
#[tokio::test]
async fn a_new_process_gets_no_lock_from_a_primary_that_is_being_replaced() {
    let watched = watched().await;
    // The other sentinels do not learn about the failover, so most of them still name the old primary.
    for sentinel in &watched.sentinels[1..] {
        sentinel.command::<()>(&["ACL", "SETUSER", "default", "-publish"]).await;
    }
    for server in &watched.servers {
        server.command::<()>(&["ACL", "SETUSER", "default", "-publish"]).await;
    }
    // The first sentinel can neither demote the old primary nor take its other replica away.
    watched.servers[0].command::<()>(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"]).await;
    watched.servers[2].command::<()>(&["CONFIG", "SET", "replica-priority", "0"]).await;
    watched.servers[2].command::<()>(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"]).await;
    eventually(SOON, async || {
        let replicas: Vec<Vec<String>> =
            watched.sentinels[0].command(&["SENTINEL", "REPLICAS", Watched::SERVICE]).await;
        replicas.iter().any(|fields| fields.windows(2).any(|pair| pair == ["slave-priority", "0"]))
    })
    .await;
    watched.sentinels[0].command::<()>(&["SENTINEL", "FAILOVER", Watched::SERVICE]).await;
    eventually(SOON, || watched.servers[1].is_primary()).await;
    watched.servers[1].command::<()>(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"]).await;

    let builder = long_timeouts::builder().url(watched.url()).response_timeout(SOON / 6);
    let error = builder.build().unwrap().lock("k").acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "the sentinels report a failover");
}
