//! The pause for late records: which calls it delays, and after which faults.

use std::{cell::Cell, time::Duration};

use distlock::{LockError, LockManager, StoreErrorKind, distributed_lock};
use futures_util::future::join_all;
use test_support::{RedisCluster, RedisServer, RewritingProxy, TempDir, Watched, Words, eventually};
use tokio::time::{self, sleep};
use tracing::Level;

use super::{SOON, recorder::Recorder, run};
use crate::long_timeouts;

const PAUSED: &str = "delaying run-once calls, so that late completion records go first";
const A_DAY: Duration = Duration::from_secs(24 * 3600);
const TTL: Duration = Duration::from_secs(4);

async fn job(locks: &LockManager, key: &str, ttl: Duration, wait: Duration) -> Result<(), LockError> {
    let work = async {
        sleep(Duration::from_millis(50)).await;
        Ok::<_, ()>(())
    };
    locks.lock(key).once(A_DAY).ttl(ttl).wait(wait).run_once(work).await.map(Result::unwrap)
}

/// Returns a manager that has been idle for a TTL, in which its server has restarted with an AOF.
async fn idle_through_restart(directory: &TempDir) -> (RedisServer, LockManager) {
    let mut server =
        RedisServer::start_with(&["--appendonly", "yes", "--dir", directory.path().to_str().unwrap()]);
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    job(&locks, "earlier", TTL, Duration::ZERO).await.unwrap();
    server.restart();
    sleep(TTL).await;
    (server, locks)
}

#[test]
fn after_a_long_outage_calls_are_delayed_beyond_their_wait_and_do_not_fail() {
    let ((recorder, _guard), directory) = (Recorder::start(), TempDir::new());
    run(async {
        let (_server, locks) = idle_through_restart(&directory).await;
        let waiters = join_all((0..6).map(|_| job(&locks, "waited", TTL, TTL)));
        let (alone, waiters) = tokio::join!(job(&locks, "alone", TTL, Duration::ZERO), waiters);
        alone.unwrap();
        let skipped = waiters.iter().filter(|result| matches!(result, Err(LockError::AlreadyDone { .. })));
        assert!(skipped.count() == 5 && waiters.iter().any(Result::is_ok), "{waiters:?}");
    });
    let [event] = &recorder.events(PAUSED)[..] else { panic!("{:?}", recorder.events(PAUSED)) };
    assert_eq!(event.level, Level::INFO);
}

#[test]
fn a_drain_fails_a_delayed_call() {
    let ((recorder, _guard), directory) = (Recorder::start(), TempDir::new());
    run(async {
        let (server, locks) = idle_through_restart(&directory).await;
        let (delayed, ()) = tokio::join!(job(&locks, "k", TTL, A_DAY), async {
            eventually(SOON, async || recorder.has(PAUSED) && !server.has("lock:k").await).await;
            locks.drain(A_DAY).await;
        });
        let is_shut_down = matches!(&delayed, Err(LockError::Store { source, .. }) if source.kind() == StoreErrorKind::ShutDown);
        assert!(is_shut_down, "{delayed:?}");
    });
}

#[test]
fn a_restart_without_data_delays_calls_however_long_their_ttl_is() {
    let (recorder, _guard) = Recorder::start();
    let mut server = RedisServer::start();
    run(async {
        let locks = long_timeouts::connect(server.url()).await.unwrap();
        job(&locks, "earlier", A_DAY, SOON).await.unwrap();
        server.restart();
        job(&locks, "k", A_DAY, SOON).await.unwrap();
    });
    assert!(recorder.has(PAUSED));
}

#[distributed_lock(key = "price", once = "10ms", replay, recompute, wait = "20s", locks = locks, detach = false)]
async fn cached_price(locks: &LockManager) -> Result<u8, LockError> {
    Ok(1)
}

#[test]
fn a_restart_delays_no_call_with_recompute() {
    let (recorder, _guard) = Recorder::start();
    let mut server = RedisServer::start();
    run(async {
        let locks = long_timeouts::connect(server.url()).await.unwrap();
        cached_price(&locks).await.unwrap();
        server.restart();
        cached_price(&locks).await.unwrap();
        assert!(!recorder.has(PAUSED));
        job(&locks, "k", TTL, SOON).await.unwrap();
        assert!(recorder.has(PAUSED), "the cache has used up the pause of other calls");
    });
}

/// Makes a server report that it has been up for 70 s.
fn with_uptime_of_70_s(words: Words) -> Words {
    const INFO: &str =
        "return (redis.call(unpack(ARGV)):gsub('uptime_in_seconds:%d+', 'uptime_in_seconds:70'))";
    if words[0] != b"INFO" {
        return words;
    }
    ["EVAL", INFO, "0"].map(Vec::from).into_iter().chain(words).collect()
}

/// A server that is older than the process's last reply was a replica, and may have taken over the address just now.
#[test]
fn a_restart_that_is_long_past_delays_no_call_of_an_idle_process() {
    for (idle_seconds, is_paused) in [(80, false), (10, true)] {
        let (recorder, _guard) = Recorder::start();
        let mut server = RedisServer::start();
        run(async {
            let proxy = RewritingProxy::to(server.port(), with_uptime_of_70_s).await;
            let locks = long_timeouts::connect(proxy.url()).await.unwrap();
            job(&locks, "earlier", TTL, SOON).await.unwrap();
            time::pause();
            time::advance(Duration::from_secs(idle_seconds)).await;
            time::resume();
            server.restart();
            job(&locks, "k", TTL, SOON).await.unwrap();
        });
        assert_eq!(recorder.has(PAUSED), is_paused, "after {idle_seconds} s");
    }
}

#[test]
fn a_closed_idle_connection_delays_no_call() {
    let (recorder, _guard) = Recorder::start();
    let server = RedisServer::start();
    run(async {
        let locks = long_timeouts::connect(server.url()).await.unwrap();
        job(&locks, "earlier", TTL, SOON).await.unwrap();
        sleep(TTL).await;
        server.close_connections().await;
        job(&locks, "k", TTL, SOON).await.unwrap();
    });
    assert!(!recorder.has(PAUSED));
}

/// Runs one job after another on the cluster's last primary, until some have succeeded after the failover.
async fn stay_busy(url: String, failover: impl Future<Output = ()>) {
    let locks = long_timeouts::connect(url).await.unwrap();
    let mut keys = (0..).map(|number| format!("{{a}}:{number}"));
    let mut next = async || job(&locks, &keys.next().unwrap(), 3 * SOON, 3 * SOON).await.unwrap();
    next().await;
    let is_over = Cell::new(false);
    tokio::join!(
        async {
            failover.await;
            is_over.set(true);
        },
        async {
            while !is_over.get() {
                next().await;
            }
        }
    );
    for _ in 0..20 {
        next().await;
    }
}

#[test]
fn a_planned_failover_delays_no_call_of_a_busy_process() {
    let (recorder, _guard) = Recorder::start();
    run(async {
        let watched = Watched::start_with_gates(&[]).await;
        stay_busy(watched.url(), watched.fail_over()).await;
        assert!(!recorder.has(PAUSED), "under Sentinel");

        let cluster = RedisCluster::start_with_replicas();
        stay_busy(cluster.url(), cluster.fail_over_to(5)).await;
        assert!(!recorder.has(PAUSED), "in a cluster");
    });
}

/// Starts a cluster that never fails over, and a manager that has used its last primary. Also returns the slot of `{a}`, which
/// that primary has.
async fn cluster_in_use() -> (RedisCluster, LockManager, u16) {
    let cluster = RedisCluster::start_with(&["--cluster-node-timeout", "600000"], false);
    let locks = long_timeouts::connect(cluster.url()).await.unwrap();
    job(&locks, "{a}:earlier", TTL, SOON).await.unwrap();
    let slot = cluster.slot_of("{a}").await;
    (cluster, locks, slot)
}

#[test]
fn resharding_delays_no_call() {
    let (recorder, _guard) = Recorder::start();
    run(async {
        let (cluster, locks, slot) = cluster_in_use().await;
        let at_source = cluster.name_at("stays-", 2).await;
        let guard = locks.lock("{a}:running").once(A_DAY).acquire_once().await.unwrap();
        cluster.begin_move(slot, 2, 0).await;
        // The record needs the lease's key too, so the completion retries until the slot has moved.
        let (completed, ()) = tokio::join!(guard.complete(), async {
            sleep(TTL).await;
            cluster.move_keys(slot, 2, 0).await;
            cluster.end_move(slot, 0).await;
        });
        completed.unwrap();
        job(&locks, "{a}:later", TTL, SOON).await.unwrap();
        assert!(!recorder.has(PAUSED), "at the target");
        job(&locks, &at_source, TTL, SOON).await.unwrap();
        assert!(!recorder.has(PAUSED), "at the source");
    });
}

/// After a partition, a deposed primary's redirect is the first sign of the failover, and comes before the new slot map.
#[test]
fn a_call_that_a_failed_primary_redirects_is_delayed() {
    let (recorder, _guard) = Recorder::start();
    run(async {
        let (cluster, locks, slot) = cluster_in_use().await;
        let needs_replicas = |count| ["CONFIG", "SET", "min-replicas-to-write", count];
        cluster.servers()[2].command::<()>(&needs_replicas("1")).await;
        job(&locks, "{a}:k", TTL, Duration::ZERO).await.unwrap_err();
        sleep(TTL).await;
        cluster.servers()[2].command::<()>(&needs_replicas("0")).await;
        cluster.begin_move(slot, 2, 0).await;
        cluster.move_keys(slot, 2, 0).await;
        cluster.end_move(slot, 0).await;
        job(&locks, "{a}:k", TTL, SOON).await.unwrap();
    });
    assert!(recorder.has(PAUSED));
}
