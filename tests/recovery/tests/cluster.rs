//! Redis Cluster, where callers also share the request for the slot map.

use distlock::LockManager;
use test_support::{Callers, DelayingProxy, REMOTE_HOST, RedisCluster, RedisServer, Traffic, eventually};
use tokio::{task::spawn_blocking, time::sleep};

use super::{FEW, LONG_OUTAGE, SECOND, distant, plain_locks, recovers_from};

/// A cluster whose nodes are all behind a round trip, and announce the ports of their proxies.
struct DistantCluster {
    cluster: RedisCluster,
    proxies: Vec<DelayingProxy>,
}

impl DistantCluster {
    async fn start(start: fn() -> RedisCluster, round_trip_ms: u64) -> Self {
        let cluster = spawn_blocking(start).await.unwrap();
        let mut proxies = Vec::new();
        for server in cluster.servers() {
            let proxy = distant(server.port(), round_trip_ms).await;
            let port = proxy.port().to_string();
            server.command::<()>(&["CONFIG", "SET", "cluster-announce-port", &port]).await;
            proxies.push(proxy);
        }
        for server in cluster.servers() {
            eventually(30 * SECOND, async || {
                let nodes: String = server.command(&["CLUSTER", "NODES"]).await;
                proxies.iter().all(|proxy| nodes.contains(&format!(":{}@", proxy.port())))
            })
            .await;
        }
        cluster.omit_hosts().await;
        Self { cluster, proxies }
    }

    fn manager(&self) -> LockManager {
        let url = format!("redis-cluster://{REMOTE_HOST}:{}", self.proxies[1].port());
        LockManager::builder().url(url).build().unwrap()
    }

    /// Freezes the first primary, and waits until its replica has taken over.
    async fn fail_over(&self) {
        let servers = self.cluster.servers();
        servers[0].pause();
        eventually(60 * SECOND, async || servers[3].is_primary().await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_was_built_during_a_freeze_gets_its_slot_map_afterwards() {
    let far = DistantCluster::start(RedisCluster::start, 60).await;
    far.cluster.primaries().for_each(RedisServer::pause);
    let traffic = plain_locks(&far.manager(), "order", FEW);
    sleep(3 * SECOND).await;
    far.cluster.primaries().for_each(RedisServer::resume);
    traffic.recovery(SECOND).await;
    assert!(traffic.calls().failed > 0);
}

/// Such a call starts by reading the completion record. Only the timeout of that read shows that the primary is gone.
#[tokio::test(flavor = "multi_thread")]
async fn fenced_once_calls_that_are_dropped_before_the_response_timeout_follow_a_failover() {
    let cluster = spawn_blocking(RedisCluster::start_with_replicas).await.unwrap();
    let locks =
        LockManager::builder().url(cluster.remote_url().await).response_timeout(2 * SECOND).build().unwrap();
    let primary = cluster.first_owner_of(cluster.slot_of("{job}").await);
    let traffic = Traffic::start(Callers { timeout: SECOND, ..Callers::patient(5) }, move |caller| {
        let call =
            locks.lock(format!("{{job}}:{caller}")).fenced().once(SECOND).run_once(async { Ok::<_, ()>(()) });
        async { call.await.is_ok() }
    });
    traffic.recovery(SECOND).await;
    cluster.servers()[primary].pause();
    cluster.replaced(primary).await;
    traffic.recovery(SECOND).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze_of_a_node() {
    let start = || RedisCluster::start_with(&["--cluster-node-timeout", "40000"], false);
    let far = DistantCluster::start(start, 20).await;
    let freeze = async {
        far.cluster.servers()[0].pause();
        sleep(LONG_OUTAGE).await;
        far.cluster.servers()[0].resume();
    };
    recovers_from("Redis Cluster, one node frozen", async || far.manager(), freeze).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_failover() {
    // Replicas also connect to the announced ports, so a grant crosses a proxy twice. With 20 ms each, a healthy call would
    // take about as long as the hasty callers wait.
    let far = DistantCluster::start(RedisCluster::start_with_replicas, 10).await;
    recovers_from("Redis Cluster, failover", async || far.manager(), far.fail_over()).await;
}
