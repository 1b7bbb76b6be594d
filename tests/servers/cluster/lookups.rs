//! The connections that fetch the slot map. They are reused during an outage, and closed afterwards.

use std::{
    future::ready,
    time::{Duration, Instant},
};

use distlock::{LockError, LockManager};
use test_support::{RedisCluster, RedisServer, eventually, in_time};
use tokio::time::{advance, pause, resume, sleep};

use super::{MINUTE, NO_FAILURE_DETECTION, PRIMARY, REPLICA, SOON, connect, list_replica_of, own};
use crate::long_timeouts;

/// Reads the counters of several nodes. It keeps its connections, so that it does not change those counters.
struct Observer(Vec<redis::Connection>);

impl Observer {
    fn of(nodes: &[RedisServer]) -> Self {
        Self(
            nodes
                .iter()
                .map(|node| redis::Client::open(node.url()).unwrap().get_connection().unwrap())
                .collect(),
        )
    }

    /// Returns each node's reply.
    fn query(&mut self, words: [&str; 2]) -> Vec<String> {
        self.0.iter_mut().map(|node| redis::cmd(words[0]).arg(words[1]).query(node).unwrap()).collect()
    }

    /// Adds up the numbers that follow one of `prefixes` in `INFO`.
    fn sum(&mut self, prefixes: &[&str]) -> usize {
        let infos = self.query(["INFO", "all"]).concat();
        let values =
            infos.lines().filter_map(|line| prefixes.iter().find_map(|prefix| line.strip_prefix(prefix)));
        values.map(|value| value.split(',').next().unwrap().parse::<usize>().unwrap()).sum()
    }

    fn accepted(&mut self) -> usize {
        self.sum(&["total_connections_received:"])
    }

    /// Redis 6.2 does not count subcommands separately.
    fn lookups(&mut self) -> usize {
        self.sum(&["cmdstat_cluster|slots:calls=", "cmdstat_cluster:calls="])
    }

    /// Returns how many nodes have an open connection whose latest command was a lookup.
    fn nodes_with_lookup_connection(&mut self) -> usize {
        self.query(["CLIENT", "LIST"]).iter().filter(|clients| clients.contains(" cmd=cluster")).count()
    }

    /// Waits until no lookup connection is open. tokio's clock is slowed down, so that no connection expires meanwhile.
    async fn assert_closed_without_expiry(&mut self, case: &str) {
        pause();
        let end = Instant::now() + SOON;
        while self.nodes_with_lookup_connection() > 0 {
            assert!(Instant::now() < end, "{case}: {}", self.query(["CLIENT", "LIST"]).concat());
            advance(Duration::from_millis(1)).await;
            std::thread::sleep(Duration::from_millis(20));
        }
        resume();
    }
}

/// A cluster whose first primary is down, and a manager.
struct Outage {
    cluster: RedisCluster,
    locks: LockManager,
    /// A key of that primary.
    name: String,
    healthy: Observer,
}

impl Outage {
    async fn start() -> Self {
        let mut cluster = own().await;
        let name = cluster.name_at("outage-", PRIMARY).await;
        // Before connecting, so that no acquire is in doubt. Its cleanup would outlive the manager, and keep the store open.
        cluster.servers_mut()[PRIMARY].stop();
        let (locks, healthy) = (connect(&cluster).await, Observer::of(&cluster.servers()[1..]));
        Self { cluster, locks, name, healthy }
    }

    /// Makes calls, which all fail, until the healthy nodes meet the condition.
    async fn call_until(&mut self, condition: impl Fn(&mut Observer) -> bool) {
        in_time(MINUTE, async {
            while !condition(&mut self.healthy) {
                let result = self.locks.lock(&self.name).acquire().await;
                assert!(matches!(result, Err(LockError::Store { .. })), "{result:?}");
                sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    }
}

#[tokio::test]
async fn the_healthy_nodes_accept_few_connections_while_a_primary_is_down() {
    const LOOKUPS: usize = 60;
    let mut outage = Outage::start().await;
    let (accepted, lookups) = (outage.healthy.accepted(), outage.healthy.lookups());
    outage.call_until(|healthy| healthy.lookups() >= lookups + LOOKUPS).await;
    // One for each of the two nodes. On a slow host, those connections expire and are replaced.
    let accepted = outage.healthy.accepted() - accepted;
    assert!(accepted <= 8, "{accepted} connections for {LOOKUPS} lookups");
}

#[tokio::test]
async fn the_connections_close_after_the_outage_although_calls_continue() {
    let mut outage = Outage::start().await;
    outage.call_until(|healthy| healthy.nodes_with_lookup_connection() == 2).await;
    outage.cluster.servers_mut()[PRIMARY].start_again();
    in_time(MINUTE, async {
        while outage.healthy.nodes_with_lookup_connection() > 0 {
            let call = outage.locks.lock(&outage.name).wait(MINUTE).run(sleep(Duration::from_millis(50)));
            call.await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn the_connections_close_when_the_manager_is_dropped() {
    let mut outage = Outage::start().await;
    outage.call_until(|healthy| healthy.nodes_with_lookup_connection() == 2).await;
    drop(outage.locks);
    outage.healthy.assert_closed_without_expiry("dropped").await;
}

#[tokio::test]
async fn a_healthy_process_keeps_no_connection_for_lookups() {
    // The map is not fetched again while it is fresh.
    const UNTIL_STALE: Duration = Duration::from_millis(100);
    let cluster = own().await;
    let (name, mut nodes) = (cluster.name_at("healthy-", PRIMARY).await, Observer::of(cluster.servers()));

    let locks = connect(&cluster).await;
    nodes.assert_closed_without_expiry("connect").await;
    sleep(UNTIL_STALE).await;
    assert!(locks.list("").next().await.is_none());
    nodes.assert_closed_without_expiry("list").await;
    sleep(UNTIL_STALE).await;
    assert_eq!(locks.diagnose().await.servers.len(), 3);
    nodes.assert_closed_without_expiry("diagnose").await;

    let lazy = long_timeouts::builder().url(cluster.url()).build().unwrap();
    lazy.lock(&name).run(async {}).await.unwrap();
    nodes.assert_closed_without_expiry("the first call").await;
}

#[tokio::test]
async fn a_waiter_follows_a_failover_although_all_kept_connections_are_silent() {
    let start = || RedisCluster::start_with_gates(&NO_FAILURE_DETECTION);
    let mut cluster = tokio::task::spawn_blocking(start).await.unwrap();
    for primary in 0..3 {
        list_replica_of(&cluster, primary).await;
    }
    let name = cluster.name_at("silent-", PRIMARY).await;
    let locks = long_timeouts::builder().url(cluster.url()).connect_timeout(Duration::from_secs(2));
    let locks = locks.build().unwrap();
    locks.lock(&name).wait(MINUTE).run(async {}).await.unwrap();

    let mut healthy = Observer::of(&cluster.servers()[1..]);
    cluster.servers_mut()[PRIMARY].stop();
    let waiter = tokio::spawn(locks.lock(&name).wait(2 * MINUTE).run(async {}));
    // Each node of the map has a connection by then, which also shows that they are all queried.
    eventually(MINUTE, || ready(healthy.nodes_with_lookup_connection() == 5)).await;

    cluster.strand_clients();
    cluster.servers()[REPLICA].command::<()>(&["CLUSTER", "FAILOVER", "TAKEOVER"]).await;
    waiter.await.unwrap().unwrap();
}
