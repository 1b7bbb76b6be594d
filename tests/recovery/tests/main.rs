//! A busy process recovers when a fault ends.
//!
//! Each test has distance, calls that start at a fixed rate, and a fault that ends. Without one of these, a process that
//! never recovers looks healthy. The ignored tests are `./test.sh long recovery`, and print their recovery times.
//!
//! As in production, Redis counts as remote and the runtime has several threads, so commands are batched. Only the primary
//! that sentinels report counts as local.

use std::time::Duration;

use distlock::{LockGuard, LockManager};
use futures_util::future::try_join_all;
use test_support::{Callers, DelayingProxy, Delays, Traffic};
use tokio::time::{Instant, sleep, sleep_until};

mod cluster;
mod file;
mod finished_work;
mod postgres;
mod redis;
mod releases;
mod waiting_calls;

const SECOND: Duration = Duration::from_secs(1);
const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// The longest outage that a lease with the default TTL is promised to survive in a busy process.
const LONG_OUTAGE: Duration = Duration::from_secs(15);

/// For how long all calls must succeed before a long test counts the process as recovered.
const STEADY: Duration = Duration::from_secs(10);

/// The callers of the default suite, where a test may only get a twentieth of a core. They still arrive faster than a
/// connection to a distant server opens, which is enough to keep a process down if its callers take turns at connecting.
const FEW: Callers = Callers::patient(15);

const HASTY: Callers = Callers { timeout: Duration::from_millis(200), ..Callers::patient(300) };

/// Puts a server behind a round trip of this many milliseconds. As with TCP, connecting takes one more.
async fn distant(port: u16, round_trip_ms: u64) -> DelayingProxy {
    let round_trip = Duration::from_millis(round_trip_ms);
    DelayingProxy::to(port, Delays { round_trip, connect: round_trip, ..Delays::default() }).await
}

/// Starts callers that each take a plain lock on a separate key.
fn plain_locks(locks: &LockManager, name: &'static str, callers: Callers) -> Traffic {
    let locks = locks.clone();
    Traffic::start(callers, move |caller| {
        let call = locks.lock(format!("{name}:{caller}")).run(async {});
        async { call.await.is_ok() }
    })
}

async fn hold(locks: &LockManager, name: &str, leases: usize, ttl: Duration) -> Vec<LockGuard> {
    let acquire = |number| locks.lock(format!("held:{name}:{number}")).ttl(ttl).wait(20 * SECOND).acquire();
    try_join_all((0..leases).map(acquire)).await.unwrap()
}

/// Asserts that the leases are still held at `until`, when those that were not renewed have expired.
async fn assert_held_until(leases: &[LockGuard], until: Instant) {
    sleep_until(until).await;
    let lost = leases.iter().filter(|lease| !lease.is_held()).count();
    assert_eq!(lost, 0, "{lost} of {} leases were lost", leases.len());
}

/// Runs a fault against two managers with 1,000 leases and 300 calls per second each. The callers of one manager wait for
/// their results, and those of the other are dropped after 200 ms. Both must recover, and keep all leases.
async fn recovers_from(name: &str, manager: impl AsyncFn() -> LockManager, fault: impl Future<Output = ()>) {
    let (one, other) = (manager().await, manager().await);
    let mut leases = hold(&one, "patient", 1000, DEFAULT_TTL).await;
    leases.extend(hold(&other, "hasty", 1000, DEFAULT_TTL).await);
    let (patient, hasty) =
        (plain_locks(&one, "patient", Callers::patient(300)), plain_locks(&other, "hasty", HASTY));
    // After one renewal interval, some leases are just about to be renewed, which is the worst moment for a fault.
    sleep(DEFAULT_TTL / 3).await;

    let began = Instant::now();
    fault.await;
    let times = tokio::join!(patient.recovery(STEADY), hasty.recovery(STEADY));
    println!("{name}: {}\n{name}, dropped callers: {}", times.0, times.1);
    assert!(hasty.calls().failed > 0, "the fault had no effect");
    assert_held_until(&leases, began + DEFAULT_TTL).await;
}
