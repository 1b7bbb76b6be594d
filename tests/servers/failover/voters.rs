//! A replica is only skipped while the sentinels or the cluster's primaries reach its primary.

use std::{collections::HashMap, time::Duration};

use distlock::{LockError, LockManager, StoreErrorKind};
use test_support::{DelayingProxy, Delays, RedisCluster, RedisServer, Watched, eventually};
use tokio::{task::spawn_blocking, time::sleep};

use super::{HOUR, SOON, assert_fails, connect, connect_with_default_wait, works};
use crate::long_timeouts;

/// Returns servers whose sentinels keep naming the primary, whatever happens to it.
pub(super) async fn watched() -> Watched {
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
async fn work_is_not_repeated_if_its_caller_times_out_and_a_replica_without_its_record_is_promoted() {
    let watched = watched().await;
    let has_record =
        async |server: &RedisServer| server.keys().await.iter().any(|key| key.contains("job\u{1f}d"));
    let job = |locks: &LockManager| locks.lock("job").once(HOUR).wait(SOON);
    let first = connect(watched.url()).await;
    let work = async {
        watched.cut_off(0);
        Ok::<_, LockError>(())
    };
    // As a timeout would, this drops the call while its record is only on the primary.
    tokio::select! {
        result = job(&first).run_once(work) => panic!("no replica has the record: {result:?}"),
        () = eventually(SOON, || has_record(&watched.servers[0])) => {}
    }
    assert!(!has_record(&watched.servers[1]).await && !has_record(&watched.servers[2]).await);

    for sentinel in &watched.sentinels {
        sentinel
            .command::<()>(&["SENTINEL", "SET", Watched::SERVICE, "down-after-milliseconds", "1000"])
            .await;
    }
    watched.replaced(0).await;
    let retry = job(&connect(watched.url()).await).run_once(async { Ok::<_, LockError>(()) }).await;
    assert!(matches!(retry, Err(LockError::AlreadyDone { .. })), "{retry:?}");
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

/// Lets the first sentinel start a failover to the second server.
pub(super) async fn promote_second_server(watched: &Watched) {
    watched.servers[2].command::<()>(&["CONFIG", "SET", "replica-priority", "0"]).await;
    eventually(SOON, async || {
        let replicas: Vec<HashMap<String, String>> =
            watched.sentinels[0].command(&["SENTINEL", "REPLICAS", Watched::SERVICE]).await;
        let is_ready = |replica: &HashMap<String, String>| {
            replica["flags"] == "slave" && replica["master-link-status"] == "ok"
        };
        let (unwanted, others): (Vec<_>, Vec<_>) =
            replicas.iter().partition(|replica| replica["slave-priority"] == "0");
        unwanted.iter().any(|replica| replica["flags"] == "slave") && others.into_iter().any(is_ready)
    })
    .await;
    watched.sentinels[0].command::<()>(&["SENTINEL", "FAILOVER", Watched::SERVICE]).await;
    eventually(SOON, || watched.servers[1].is_primary()).await;
}

/// Restarts a replica, which then waits for its copy until `repl-diskless-sync-delay` is lowered on its primary.
pub(super) async fn begin_full_sync(watched: &mut Watched, replica: usize) {
    for server in &watched.servers {
        server.command::<()>(&["CONFIG", "SET", "repl-diskless-sync", "yes"]).await;
        server.command::<()>(&["CONFIG", "SET", "repl-diskless-sync-delay", "600"]).await;
    }
    watched.servers[replica].restart();
    eventually(SOON, async || {
        watched.servers[0].command::<String>(&["INFO", "replication"]).await.contains("state=wait_bgsave")
    })
    .await;
}

/// Promotes the second server. The old primary no longer lists it, so only the first sentinel knows that it is missing.
async fn promote_unnoticed(watched: &Watched) {
    // The other sentinels do not learn about the failover, so most of them still name the old primary.
    for sentinel in &watched.sentinels[1..] {
        sentinel.command::<()>(&["ACL", "SETUSER", "default", "-publish"]).await;
    }
    for server in &watched.servers {
        server.command::<()>(&["ACL", "SETUSER", "default", "-publish"]).await;
    }
    // The first sentinel can neither demote the old primary nor take its other replica away.
    watched.servers[0].command::<()>(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"]).await;
    watched.servers[2].command::<()>(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"]).await;
    promote_second_server(watched).await;
    watched.servers[1].command::<()>(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"]).await;
}

#[tokio::test]
async fn a_new_process_gets_no_lock_from_a_primary_that_is_being_replaced() {
    let watched = watched().await;
    promote_unnoticed(&watched).await;
    let builder = long_timeouts::builder().url(watched.url()).response_timeout(SOON / 6);
    let error = builder.build().unwrap().lock("k").acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "the sentinels report a failover");
}

#[tokio::test]
async fn neither_does_a_process_that_was_idle_while_the_promoted_replica_finished_its_sync() {
    let mut watched = watched().await;
    begin_full_sync(&mut watched, 1).await;
    let locks = connect_with_default_wait(&watched.url()).await;
    locks.lock("k").wait(SOON).run(async {}).await.unwrap();

    watched.servers[0].command::<()>(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]).await;
    watched.servers[0].wait_for_replicas(2).await;
    // A process only counts as idle after this long.
    sleep(Duration::from_secs(2)).await;
    promote_unnoticed(&watched).await;
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "the sentinels report a failover");
}

/// Runs `call` on a clock that is four times slower, so that a busy host adds little to a planned delay.
async fn in_slow_motion<F: Future>(call: F) -> F::Output {
    tokio::time::pause();
    let clock = async {
        loop {
            // A paused clock does not advance by itself while a blocking task runs.
            spawn_blocking(|| std::thread::sleep(Duration::from_millis(20))).await.unwrap();
            tokio::time::advance(Duration::from_millis(5)).await;
        }
    };
    let output = tokio::select! {
        output = call => output,
        never = clock => never,
    };
    tokio::time::resume();
    output
}

#[tokio::test]
async fn a_failovers_leader_is_heard_although_it_replies_after_the_other_sentinels() {
    let watched = watched().await;
    let leader = &watched.sentinels[0];
    leader.command::<()>(&["SENTINEL", "SET", Watched::SERVICE, "failover-timeout", "600000"]).await;
    let delays = Delays { connect: Duration::from_millis(300), ..Delays::default() };
    let late = DelayingProxy::to(leader.port(), delays).await;
    let url = watched.url().replace(&format!(":{},", leader.port()), &format!(":{},", late.port()));
    promote_unnoticed(&watched).await;

    // The call waits for the replicas for half of its TTL.
    let builder = long_timeouts::builder().url(url).response_timeout(Duration::from_secs(2));
    let locks = builder.ttl(Duration::from_secs(4)).build().unwrap();
    let error = in_slow_motion(locks.lock("k").acquire()).await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "the sentinels report a failover");
}

/// A sentinel dates the primary's latest reply to its own reset, start or switch.
#[tokio::test]
async fn a_sentinel_that_was_just_reset_has_not_heard_from_the_primary() {
    let watched = watched().await;
    let locks = connect_with_default_wait(&watched.url()).await;
    works(&locks, "k").await;
    // The sentinels stay connected, as they do if packets are lost, but get no pong.
    watched.servers[0].command::<()>(&["ACL", "SETUSER", "default", "-ping"]).await;
    watched.servers[1..].iter().for_each(RedisServer::pause);
    let resets = async {
        loop {
            for sentinel in &watched.sentinels {
                sentinel.command::<()>(&["SENTINEL", "RESET", Watched::SERVICE]).await;
            }
            sleep(Duration::from_millis(1500)).await;
        }
    };
    let error = tokio::select! {
        result = locks.lock("k").acquire() => result.unwrap_err(),
        () = resets => unreachable!(),
    };
    assert_fails(&error, StoreErrorKind::NotReplicated, "only 0 of the 3 sentinels");
}

/// A node dates the pongs in its configuration file to its own start.
#[tokio::test]
async fn a_clusters_primary_that_restarts_while_it_is_cut_off_grants_nothing() {
    let (mut cluster, key) = cluster().await;
    let locks = connect_with_default_wait(&cluster.url()).await;
    works(&locks, &key).await;
    cluster.servers()[0].command::<()>(&["CLUSTER", "SAVECONFIG"]).await;
    // The node can still connect to the others, but gets no pong.
    cluster.servers()[1..].iter().for_each(RedisServer::pause);
    cluster.servers_mut()[0].restart_with(&["--appendonly", "yes"]);
    // The node rejects writes for 2 s. A process that connects in that time accepts pongs from before its first write.
    sleep(Duration::from_secs(1)).await;
    eventually(SOON, async || {
        let error = locks.lock(&key).acquire().await.unwrap_err();
        error.to_string().contains("did not acknowledge the write")
    })
    .await;
}
