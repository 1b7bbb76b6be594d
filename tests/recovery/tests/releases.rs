//! Every call that times out leaves an owner to release. Those releases must not hold up a holder's release or a drain.

use std::time::Duration;

use distlock::LockManager;
use test_support::{Callers, PostgresServer, RedisServer, eventually, in_time};
use tokio::time::{Instant, interval, sleep};

use super::{DEFAULT_TTL, SECOND, distant, hold, plain_locks};

const SHORT_TTL: Duration = Duration::from_secs(2);

/// Longer than a drain may take with [`SHORT_TTL`], and shorter than the default TTL.
const SOON: Duration = Duration::from_secs(20);

/// Stalls the server for `stall` under traffic, and then drains the manager. Returns how long the drain took.
async fn drain_after(
    locks: &LockManager,
    leases: usize,
    ttl: Duration,
    per_second: u32,
    stall: impl Future<Output = ()>,
) -> Duration {
    let _leases = hold(locks, "plain", leases, ttl).await;
    let traffic = plain_locks(locks, "order", Callers::patient(per_second));
    stall.await;
    // The stall must have an effect. A saturated runtime takes longer than the response timeout to notice it.
    eventually(SOON, async || traffic.calls().failed > 0).await;
    let began = Instant::now();
    in_time(ttl + SOON, locks.drain(SECOND)).await;
    began.elapsed()
}

async fn manager(url: String, ttl: Duration) -> LockManager {
    let locks = LockManager::builder().url(url).ttl(ttl).build().unwrap();
    locks.lock("connect").ttl(DEFAULT_TTL).wait(SOON).run(async {}).await.unwrap();
    locks
}

async fn drain_on_silent_redis(leases: usize, ttl: Duration, per_second: u32, stall: Duration) -> Duration {
    let server = RedisServer::start();
    let locks = manager(server.remote_url(), ttl).await;
    let stall = async {
        server.pause();
        sleep(stall).await;
    };
    drain_after(&locks, leases, ttl, per_second, stall).await
}

async fn drain_on_silent_postgres(
    leases: usize,
    ttl: Duration,
    per_second: u32,
    stall: Duration,
) -> Duration {
    let server = PostgresServer::start();
    let locks = manager(server.url(), ttl).await;
    let stall = async {
        server.pause();
        sleep(stall).await;
    };
    let took = drain_after(&locks, leases, ttl, per_second, stall).await;
    server.resume();
    took
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_returns_although_redis_stays_silent() {
    drain_on_silent_redis(100, 2 * SHORT_TTL, 400, 2 * SECOND).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_after_a_stall_leaves_nothing_on_redis() {
    let server = RedisServer::start();
    let locks = manager(server.remote_url(), SHORT_TTL).await;
    let stall = async {
        server.pause();
        sleep(5 * SECOND).await;
        server.resume();
    };
    drain_after(&locks, 0, SHORT_TTL, 200, stall).await;
    assert_eq!(server.keys().await, [""; 0]);
}

#[tokio::test]
async fn a_drain_after_a_stall_leaves_nothing_on_postgres() {
    let server = PostgresServer::start();
    let locks = manager(format!("{}?response_timeout=2s", server.url()), SHORT_TTL).await;
    let stall = async {
        server.pause();
        sleep(5 * SECOND).await;
        server.resume();
    };
    drain_after(&locks, 0, SHORT_TTL, 100, stall).await;
    assert_eq!(server.value::<i64>("SELECT count(*) FROM distlock.leases").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_drain_on_silent_redis() {
    for (leases, per_second) in [(1000, 200), (10_000, 2000)] {
        let took = drain_on_silent_redis(leases, DEFAULT_TTL, per_second, 10 * SECOND).await;
        println!("Redis, silent, {leases} leases, {per_second} calls per second: drained in {took:.1?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_drain_on_silent_postgres() {
    for (leases, per_second) in [(100, 100), (1000, 1000)] {
        let took = drain_on_silent_postgres(leases, DEFAULT_TTL, per_second, 10 * SECOND).await;
        println!("PostgreSQL, silent, {leases} leases, {per_second} calls per second: drained in {took:.1?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_pause_of_writes_while_jobs_end() {
    for (jobs, per_second) in [(30, 150), (300, 1500)] {
        let server = RedisServer::start();
        let far = distant(server.port(), 100).await;
        let locks = LockManager::connect(far.remote_url()).await.unwrap();
        let running = hold(&locks, "job", jobs as usize, DEFAULT_TTL).await;
        let _traffic = plain_locks(&locks, "order", Callers::patient(per_second));
        sleep(SECOND).await;
        server.command::<()>(&["CLIENT", "PAUSE", "10000", "WRITE"]).await;
        // The jobs end at different times, so that the pause ends in every phase of a retry.
        let mut ends = interval(10 * SECOND / jobs);
        for job in running {
            ends.tick().await;
            drop(job);
        }
        ends.tick().await;

        let resumed = Instant::now();
        eventually(SOON, async || server.command::<Vec<String>>(&["KEYS", "lock:held:*"]).await.is_empty())
            .await;
        let took = resumed.elapsed();
        println!("Redis, writes paused, {jobs} jobs, {per_second} calls per second: free after {took:.1?}");
    }
}
