//! A `ClusterConnection` that the user supplies, with settings other than the defaults.
//!
//! The guarantees do not cover that connection. These tests are for the programs that accept the risk.

use std::{fmt::Debug, sync::Arc};

use distlock::{LockError, LockManager, LockManagerBuilder, Risk, StoreErrorKind};
use futures_util::future::join_all;
use redis::{
    Arg, Cmd, Pipeline, RedisFuture, Value,
    aio::ConnectionLike,
    cluster::{ClusterClient, ClusterClientBuilder},
    cluster_async::ClusterConnection,
    cluster_read_routing::RandomReplicaStrategy,
    cmd,
};
use test_support::{RedisCluster, eventually, in_time};
use tokio::sync::Barrier;

use super::{HOUR, MINUTE, PRIMARY, REPLICA, SOON, assert_already_done, connect, own, stable_with_replicas};

fn client(cluster: &RedisCluster) -> ClusterClientBuilder {
    let builder = ClusterClient::builder(cluster.urls()).connection_timeout(SOON).response_timeout(SOON);
    builder.retries(0).min_retry_wait(1).max_retry_wait(2)
}

async fn open(client: ClusterClientBuilder) -> ClusterConnection {
    client.build().unwrap().get_async_connection().await.unwrap()
}

fn builder() -> LockManagerBuilder {
    LockManager::builder().accept_risk(Risk::ClusterConnection)
}

async fn manager(connection: impl ConnectionLike + Clone + Send + Sync + 'static) -> LockManager {
    builder().connection(connection).ttl(HOUR).connect().await.unwrap()
}

async fn run_job(locks: &LockManager, name: &str) {
    locks.lock(name).once(HOUR).acquire_once().await.unwrap().complete().await.unwrap();
}

#[track_caller]
fn assert_transient<T: Debug>(result: &Result<T, LockError>) {
    assert!(matches!(result, Err(LockError::Store { source, .. }) if source.is_transient()), "{result:?}");
}

/// A connection that reads from replicas, and a lock key on [`PRIMARY`].
struct Scene {
    cluster: RedisCluster,
    connection: ClusterConnection,
    locks: LockManager,
    name: String,
}

impl Scene {
    async fn start() -> Self {
        let cluster = stable_with_replicas().await;
        // Without its primary, a script goes to a random node, so it takes retries to reach the replica.
        let connection =
            open(client(&cluster).retries(200).read_routing_strategy(RandomReplicaStrategy)).await;
        let (locks, name) = (manager(connection.clone()).await, cluster.name_at("job-", PRIMARY).await);
        Self { cluster, connection, locks, name }
    }

    /// Gives the replica a wrong login for its primary. The replica keeps serving the data that it has.
    async fn stop_replication(&self) {
        let replica = &self.cluster.servers()[REPLICA];
        for setting in ["masteruser", "masterauth"] {
            replica.command::<()>(&["CONFIG", "SET", setting, "wrong"]).await;
        }
        replica.command::<()>(&["CLIENT", "KILL", "TYPE", "master"]).await;
        let key = format!("marker{{lock:{}}}", self.name);
        self.cluster.servers()[PRIMARY].command::<()>(&["SET", &key, "1"]).await;
        let marker = cmd("GET").arg(key).query_async(&mut self.connection.clone()).await;
        assert_eq!(marker, Ok(Value::Nil), "the connection does not read from a stale replica");
    }

    async fn kill_primary(&mut self) {
        self.cluster.servers_mut()[PRIMARY].stop();
        self.cluster.servers()[REPLICA].command::<()>(&["CONFIG", "RESETSTAT"]).await;
    }

    async fn assert_replica_was_read(&self) {
        assert!(self.cluster.servers()[REPLICA].calls(&["get"]).await > 0, "no script reached the replica");
    }
}

#[tokio::test]
async fn a_waiting_or_fenced_call_finds_a_record_that_the_replica_lacks() {
    let scene @ Scene { cluster, locks, name, .. } = &Scene::start().await;
    scene.stop_replication().await;
    let job = connect(cluster).await.lock(name).once(HOUR).ttl(HOUR).acquire_once().await.unwrap();
    let attempts = || cluster.servers()[PRIMARY].calls(&["set"]);
    let before = attempts().await;
    let waiter = tokio::spawn(locks.lock(name).once(HOUR).wait(MINUTE).acquire_once());
    eventually(SOON, async || attempts().await > before).await;
    job.complete().await.unwrap();
    assert_already_done(&waiter.await.unwrap());
    assert_already_done(&locks.lock(name).once(HOUR).fenced().acquire_once().await);
}

#[tokio::test]
async fn forget_deletes_a_record_that_the_replica_lacks() {
    let scene @ Scene { locks, name, .. } = &Scene::start().await;
    scene.stop_replication().await;
    run_job(locks, name).await;
    assert!(locks.forget(name).await.unwrap());
    run_job(locks, name).await;
}

#[tokio::test]
async fn a_forgotten_job_runs_although_the_replica_has_its_record() {
    let scene @ Scene { cluster, locks, name, .. } = &Scene::start().await;
    run_job(locks, name).await;
    wait_for_replication(cluster).await;
    scene.stop_replication().await;
    assert!(locks.forget(name).await.unwrap());
    locks.lock(name).once(HOUR).fenced().acquire_once().await.unwrap().complete().await.unwrap();
}

async fn wait_for_replication(cluster: &RedisCluster) {
    let keys = |at: usize| cluster.servers()[at].keys();
    eventually(SOON, async || keys(REPLICA).await == keys(PRIMARY).await).await;
}

#[tokio::test]
async fn a_busy_call_reports_a_holder_that_the_replica_lacks() {
    let scene @ Scene { locks, name, .. } = &Scene::start().await;
    scene.stop_replication().await;
    let _held = locks.lock(name).acquire().await.unwrap();
    // The second call expects a busy key, so it reads the holder in the pipeline of its `SET`.
    for _ in 0..2 {
        let busy = locks.lock(name).acquire().await;
        assert!(matches!(busy, Err(LockError::Busy { holder: Some(_), .. })), "{busy:?}");
    }
}

/// Lets the test act before and after a fenced acquire, which is the call's only script with two keys.
#[derive(Clone)]
struct PausedAcquire {
    connection: ClusterConnection,
    barrier: Arc<Barrier>,
}

/// Runs `step` while both the test and the connection are at the barrier.
async fn pause(barrier: &Barrier, step: impl Future) {
    in_time(MINUTE, barrier.wait()).await;
    step.await;
    in_time(MINUTE, barrier.wait()).await;
}

impl ConnectionLike for PausedAcquire {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        if !matches!(command.args_iter().nth(2), Some(Arg::Simple(b"2"))) {
            return self.connection.req_packed_command(command);
        }
        Box::pin(async move {
            pause(&self.barrier, async {}).await;
            let reply = self.connection.req_packed_command(command).await;
            pause(&self.barrier, async {}).await;
            reply
        })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        self.connection.req_packed_commands(pipeline, offset, count)
    }

    fn get_db(&self) -> i64 {
        0
    }
}

#[tokio::test]
async fn a_job_is_not_repeated_if_the_primary_fails_right_after_the_grant() {
    let mut scene = Scene::start().await;
    scene.stop_replication().await;
    let barrier = Arc::new(Barrier::new(2));
    let locks =
        manager(PausedAcquire { connection: scene.connection.clone(), barrier: barrier.clone() }).await;
    let call = tokio::spawn(locks.lock(&scene.name).once(HOUR).fenced().acquire_once());
    pause(&barrier, run_job(&scene.locks, &scene.name)).await;
    pause(&barrier, scene.kill_primary()).await;
    assert_transient(&in_time(MINUTE, call).await.unwrap());
    scene.assert_replica_was_read().await;
}

/// A replica of Valkey 9.1 rejects a script's write with "non local key", and earlier servers with `READONLY`.
#[tokio::test]
async fn a_renewal_that_reaches_a_replica_does_not_lose_the_lease() {
    let mut scene = Scene::start().await;
    scene.stop_replication().await;
    let held = scene.locks.lock(&scene.name).acquire().await.unwrap();
    scene.kill_primary().await;
    assert_transient(&held.renew().await);
    assert!(held.is_held());
    scene.assert_replica_was_read().await;
}

#[tokio::test]
async fn records_and_holders_are_read_if_the_server_denies_scripts() {
    let cluster = own().await;
    let locks = manager(open(client(&cluster)).await).await;
    run_job(&locks, "job").await;
    let _held = locks.lock("held").acquire().await.unwrap();
    for server in cluster.servers() {
        server.command::<()>(&["ACL", "SETUSER", "default", "-eval", "-evalsha"]).await;
    }
    assert_already_done(&locks.lock("job").once(HOUR).acquire_once().await);
    let busy = locks.lock("held").acquire().await;
    assert!(matches!(busy, Err(LockError::Busy { holder: Some(_), .. })), "{busy:?}");
    let _new = locks.lock("new").once(HOUR).acquire_once().await.unwrap();
}

#[tokio::test]
async fn a_job_is_recorded_if_the_connections_retries_end_in_a_failover() {
    let mut cluster = stable_with_replicas().await;
    let locks = manager(open(client(&cluster).retries(2)).await).await;
    let name = cluster.name_at("job-", PRIMARY).await;
    let job = locks.lock(&name).once(HOUR).acquire_once().await.unwrap();
    wait_for_replication(&cluster).await;
    cluster.servers_mut()[PRIMARY].stop();
    let released = tokio::spawn(job.complete());
    // The connection tries random nodes. Wait for more redirects than its own three attempts can cause.
    let redirects = || join_all(cluster.servers()[PRIMARY + 1..].iter().map(|node| node.errors("MOVED")));
    eventually(SOON, async || released.is_finished() || redirects().await.iter().sum::<u64>() > 3).await;
    cluster.servers()[REPLICA].command::<()>(&["CLUSTER", "FAILOVER", "TAKEOVER"]).await;
    in_time(MINUTE, released).await.unwrap().unwrap();
    cluster.replaced(PRIMARY).await;
    assert_already_done(&connect(&cluster).await.lock(&name).once(HOUR).acquire_once().await);
}

async fn move_slot_of(cluster: &RedisCluster, key: &str) {
    let slot = cluster.slot_of(key).await;
    let from = cluster.first_owner_of(slot);
    let to = (from + 1) % 3;
    cluster.begin_move(slot, from, to).await;
    cluster.move_keys(slot, from, to).await;
    cluster.end_move(slot, to).await;
}

#[tokio::test]
async fn a_job_is_recorded_if_the_connections_retries_end_in_a_migration() {
    let cluster = own().await;
    let locks = manager(open(client(&cluster)).await).await;
    let job = locks.lock("job").once(HOUR).acquire_once().await.unwrap();
    move_slot_of(&cluster, "lock:job").await;
    in_time(SOON, job.complete()).await.unwrap();
    assert_already_done(&connect(&cluster).await.lock("job").once(HOUR).acquire_once().await);
}

#[tokio::test]
async fn a_redirect_is_unavailable_even_in_the_check_on_first_use() {
    let cluster = own().await;
    // The hash tag puts the check's key into the slot of the locks.
    let builder = async || builder().namespace("{app}").connection(open(client(&cluster)).await);
    let managers = [builder().await.connect().await.unwrap(), builder().await.build().unwrap()];
    move_slot_of(&cluster, "app").await;
    for locks in managers {
        let result = locks.lock("k").acquire().await;
        let Err(LockError::Store { source, .. }) = result else { panic!("{result:?}") };
        assert_eq!(source.kind(), StoreErrorKind::Unavailable, "{source}");
        locks.lock("k").wait(SOON).acquire().await.unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn a_connection_that_reaches_no_node_is_unavailable() {
    let mut cluster = own().await;
    let locks = manager(open(client(&cluster)).await).await;
    for server in cluster.servers_mut() {
        server.stop();
    }
    // The first calls find the broken connections.
    eventually(SOON, async || {
        let result = locks.lock("k").acquire().await;
        assert_transient(&result);
        result.unwrap_err().to_string().contains("did not reach the cluster node")
    })
    .await;
}
