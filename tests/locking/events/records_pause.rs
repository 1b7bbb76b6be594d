//! The pause for late records: which calls it delays, and after which faults.

use std::{cell::Cell, time::Duration};

use distlock::{LockError, LockManager, StoreErrorKind};
use futures_util::future::join_all;
use test_support::{RedisCluster, RedisServer, TempDir, Watched, eventually};
use tokio::time::sleep;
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
