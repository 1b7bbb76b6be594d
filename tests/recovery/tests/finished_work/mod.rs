//! A crash of Redis repeats no finished work.
//!
//! Four processes have payments in progress when the primary is killed. The payments then finish, and their clients retry
//! until they have a result. The ignored tests are `./test.sh long crashes`.

use std::time::Duration;

use futures_util::future::join_all;
use test_support::{RedisCluster, RedisServer, TempDir, Watched, in_time};
use tokio::time::sleep;

use crate::{SECOND, distant};

mod instance;

use instance::{Clients, INSTANCES, Instance};

/// Without an AOF, a server that is less than a minute old looks as if it had lost its data. That would start the pause for
/// late records, however short the outage is.
const AOF: [&str; 2] = ["--appendonly", "yes"];

#[derive(Clone, Copy, Debug)]
enum Topology {
    OneServer,
    /// One server, with a round trip of 70 ms.
    DistantServer,
    Sentinel,
    Cluster,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Times {
    /// The defaults of distlock, Sentinel and Redis Cluster.
    Stock,
    /// The default TTL, and a failover of a few seconds.
    QuickFailover,
    /// An outage that is longer than the TTL of 4 s.
    Scaled,
}

impl Times {
    /// Returns how long the primary must be silent before it is replaced, given the server's default.
    fn detection_ms(self, stock: &'static str) -> &'static str {
        match self {
            Self::Stock => stock,
            Self::QuickFailover => "3000",
            Self::Scaled => "5000",
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Crash {
    topology: Topology,
    times: Times,
    clients: Clients,
    payments: usize,
    /// How many clients retry each payment at the same time.
    retries: usize,
}

impl Crash {
    /// Returns how many payments were booked more than once.
    async fn repeats(self) -> usize {
        match self.topology {
            Topology::OneServer | Topology::DistantServer => {
                let directory = TempDir::new();
                let mut server =
                    RedisServer::start_with(&[AOF, ["--dir", directory.path().to_str().unwrap()]].concat());
                let proxy = distant(server.port(), 70).await;
                let is_distant = matches!(self.topology, Topology::DistantServer);
                let instances =
                    self.start(&if is_distant { proxy.remote_url() } else { server.remote_url() }).await;
                server.stop();
                let restart = async {
                    sleep(6 * SECOND).await;
                    server.start_again();
                };
                tokio::join!(self.finish(instances), restart).0
            }
            Topology::Sentinel => {
                let mut watched = Watched::start_with_gates(&AOF).await;
                watched.servers[0].wait_for_replicas(2).await;
                let down_after = self.times.detection_ms("30000");
                for sentinel in &watched.sentinels {
                    let set = ["SENTINEL", "SET", Watched::SERVICE, "down-after-milliseconds", down_after];
                    sentinel.command::<()>(&set).await;
                    if self.times == Times::Stock {
                        let set = ["SENTINEL", "SET", Watched::SERVICE, "parallel-syncs", "1"];
                        sentinel.command::<()>(&set).await;
                    }
                }
                let instances = self.start(&watched.url()).await;
                watched.servers[0].stop();
                self.finish(instances).await
            }
            Topology::Cluster => {
                let timeout = ["--cluster-node-timeout", self.times.detection_ms("15000")];
                let settings = [AOF, timeout, ["--repl-diskless-sync-delay", "0"]].concat();
                let mut cluster = RedisCluster::start_with(&settings, true);
                join_all(cluster.primaries().map(|primary| primary.wait_for_replicas(1))).await;
                let instances = self.start(&cluster.remote_url().await).await;
                cluster.servers_mut()[2].stop();
                self.finish(instances).await
            }
        }
    }

    /// Starts the instances, and returns when all payments are running.
    async fn start(self, url: &str) -> Vec<Instance> {
        let url = if self.times == Times::Scaled { format!("{url}?ttl=4s") } else { url.to_owned() };
        let start = |index| Instance::start(index, &url, self);
        let mut instances: Vec<_> = (0..INSTANCES).map(start).collect();
        in_time(60 * SECOND, join_all(instances.iter_mut().map(|one| one.booked_until("running")))).await;
        instances
    }

    async fn finish(self, mut instances: Vec<Instance>) -> usize {
        join_all(instances.iter_mut().map(Instance::finish_payments)).await;
        let served = join_all(instances.iter_mut().map(|one| one.booked_until("served")));
        let booked = in_time(Duration::from_secs(180), served).await.concat();
        let times_booked = |payment| booked.iter().filter(|booked| **booked == payment).count();
        assert!(
            (0..self.payments).all(|payment| times_booked(payment) > 0),
            "a payment was skipped: {self:?}"
        );
        let repeats = (0..self.payments).filter(|payment| times_booked(*payment) > 1).count();
        println!("{repeats} repeated: {self:?}");
        repeats
    }
}

async fn assert_no_repeats(crashes: impl IntoIterator<Item = Crash>) {
    let mut repeats = Vec::new();
    for crash in crashes {
        repeats.push(crash.repeats().await);
    }
    assert!(repeats.iter().all(|repeats| *repeats == 0), "repeated payments in each run: {repeats:?}");
}

/// Returns a crash with 40 payments for each kind of client.
fn with_all_clients(topology: Topology, times: Times) -> [Crash; 5] {
    use Clients::{BehindLayer, WithTimeout, WithWait, WithoutWait};
    [(WithoutWait, 1), (WithWait, 1), (WithTimeout, 1), (WithWait, 6), (BehindLayer, 1)]
        .map(|(clients, retries)| Crash { topology, times, clients, payments: 40, retries })
}

/// Returns 20 long outages, of which five leave 1,000 late records. One of those has six waiters for each.
fn long_outages(topology: Topology) -> impl Iterator<Item = Crash> {
    let few = with_all_clients(topology, Times::Scaled).into_iter().cycle();
    let many = few.clone().take(5).map(|crash| Crash { payments: 1000, ..crash });
    few.take(15).chain(many)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_callers_timeout_in_a_failover_repeats_nothing() {
    let (topology, times) = (Topology::Sentinel, Times::QuickFailover);
    assert_no_repeats([Crash { topology, times, clients: Clients::WithTimeout, payments: 20, retries: 1 }])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_that_outlasts_the_ttl_repeats_nothing() {
    let (topology, times) = (Topology::OneServer, Times::Scaled);
    assert_no_repeats([Crash { topology, times, clients: Clients::WithoutWait, payments: 20, retries: 1 }])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clusters_failover_that_outlasts_the_ttl_repeats_nothing() {
    let (topology, times) = (Topology::Cluster, Times::Scaled);
    assert_no_repeats([Crash { topology, times, clients: Clients::WithWait, payments: 20, retries: 1 }])
        .await;
}

/// The waiters hand each key to each other for longer than the pause, so the key is never free for its late record.
#[tokio::test(flavor = "multi_thread")]
async fn a_crowd_of_retries_on_a_distant_server_repeats_nothing() {
    let (topology, times) = (Topology::DistantServer, Times::Scaled);
    assert_no_repeats([Crash { topology, times, clients: Clients::WithWait, payments: 5, retries: 60 }])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_stock_sentinel() {
    assert_no_repeats(with_all_clients(Topology::Sentinel, Times::Stock)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_stock_cluster() {
    assert_no_repeats(with_all_clients(Topology::Cluster, Times::Stock)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_outages_of_one_server() {
    assert_no_repeats(long_outages(Topology::OneServer)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_outages_under_sentinel() {
    assert_no_repeats(long_outages(Topology::Sentinel)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_outages_of_a_cluster() {
    assert_no_repeats(long_outages(Topology::Cluster)).await;
}
