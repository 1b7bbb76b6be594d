//! Measures how the other holders of a key affect the cost of a permit or a reader.

use std::time::{Duration, Instant};

use distlock_core::{LockManager, LockRequest, MAX_BUILT_IN_PERMITS};
use futures_util::{StreamExt, TryStreamExt, stream};
use test_support::PostgresServer;

use crate::rounds::{interleave, print, ratios};

const CYCLES: u32 = 50;
/// No lease is renewed during the measurement.
const TTL: Duration = Duration::from_secs(3600);

/// Prints the time of a cycle beside each number of holders.
pub(crate) async fn run(server: &PostgresServer, rounds: usize) {
    let locks = LockManager::builder().url(server.url()).ttl(TTL).response_timeout(Duration::from_secs(60));
    let locks = locks.connect().await.expect("a manager");
    println!("\nOne of {MAX_BUILT_IN_PERMITS} permits, in ms per cycle (lower is better)");
    let permit = |holders| locks.lock(format!("permits:{holders}")).permits(MAX_BUILT_IN_PERMITS);
    compare(rounds, [100, 5_000, 9_000, 9_999], permit).await;
    println!("\nOne reader, in ms per cycle (lower is better)");
    compare(rounds, [100, 10_000], |holders| locks.lock(format!("readers:{holders}")).shared()).await;
    locks.shutdown().await;
}

/// `request` returns the request for the key with that many other holders.
async fn compare<const N: usize>(rounds: usize, crowds: [usize; N], request: impl Fn(usize) -> LockRequest) {
    let calls = crowds.iter().flat_map(|&holders| (0..holders).map(move |_| holders));
    let acquires = stream::iter(calls).map(|holders| request(holders).acquire()).buffer_unordered(64);
    let guards: Vec<_> = acquires.try_collect().await.expect("the other holders");
    let times: [Vec<f64>; N] = interleave(rounds, async |variant: usize| {
        let start = Instant::now();
        for _ in 0..CYCLES {
            let guard = request(crowds[variant]).acquire().await.expect("a grant");
            guard.release().await.expect("a release");
        }
        (start.elapsed() / CYCLES).as_secs_f64() * 1000.0
    })
    .await;
    for (holders, time) in crowds.iter().zip(&times) {
        print(&format!("beside {holders} holders"), time, 2);
    }
    for (holders, time) in crowds.iter().zip(&times).skip(1) {
        print(&format!("{holders} holders, relative to {}", crowds[0]), &ratios(time, &times[0]), 2);
    }
    let releases = stream::iter(guards).map(distlock_core::LockGuard::release).buffer_unordered(64);
    releases.try_collect::<()>().await.expect("the releases");
}
