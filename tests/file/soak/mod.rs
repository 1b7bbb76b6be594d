//! A soak test with real processes, which are killed and stopped at random moments.
//!
//! Each [`worker`] logs the time for which it could rely on each lease, and the [`judge`] compares the logs. The seed
//! determines the faults and the workers' choices, but not the operating system's timing. To repeat a schedule:
//!
//! ```sh
//! DISTLOCK_SOAK_SEED=7 cargo test --all-features --test locking file::soak::long -- --ignored --nocapture
//! ```

use std::{
    env,
    time::{Duration, Instant},
};

use distlock::{OwnerToken, Store};
use futures_util::future::try_join_all;
use test_support::TempDir;
use tokio::time::sleep;

use super::{LONG, key, open};

mod judge;
mod worker;

use judge::Verdict;
use worker::{BALLAST, FREE_PERMITS, TTL, Worker};

/// How long a test may continue to collect evidence. Only a failing test takes this long.
const LIMIT: Duration = Duration::from_secs(120);

/// Runs for at least `duration`, and until enough has happened to make a clean result meaningful.
async fn assert_no_violation(default_seed: u64, workers: usize, duration: Duration) {
    let seed =
        env::var("DISTLOCK_SOAK_SEED").map_or(default_seed, |seed| seed.parse().expect("a numeric seed"));
    println!("DISTLOCK_SOAK_SEED={seed}");
    let (directory, mut random) = (TempDir::new(), fastrand::Rng::with_seed(seed));
    let (store, pool) = (open(&directory), key("pool").with_permits(BALLAST + FREE_PERMITS));
    try_join_all((0..BALLAST).map(|_| store.acquire(&pool, &OwnerToken::random(), LONG, false)))
        .await
        .unwrap();

    let mut workers: Vec<_> = (0..workers).map(|_| Worker::start(&directory, random.u64(..))).collect();
    let (start, mut rounds) = (Instant::now(), 0);
    loop {
        rounds += 1;
        let stopped = random.usize(..workers.len());
        workers[stopped].signal("STOP");
        // Some stops outlast the TTL.
        sleep(TTL.mul_f64(random.f64() * 1.5)).await;
        workers[stopped].signal("CONT");
        for _ in 0..2 {
            sleep(Duration::from_millis(random.u64(..100))).await;
            let killed = random.usize(..workers.len());
            workers[killed] = Worker::start(&directory, random.u64(..));
        }
        if start.elapsed() < duration || rounds < 4 {
            continue;
        }
        let verdict = Verdict::of(directory.path());
        assert!(verdict.violations.is_empty(), "seed {seed}: {verdict:#?}");
        if verdict.is_meaningful() {
            println!("{rounds} stops, {} kills, {verdict:?}", rounds * 2);
            break;
        }
        assert!(start.elapsed() < duration + LIMIT, "seed {seed}: too little happened: {verdict:?}");
    }
    drop(workers);
    // The leases of the killed workers expire, and the others are intact.
    test_support::eventually(LIMIT, async || store.inspect_all(&pool).await.unwrap().len() == BALLAST).await;
}

#[tokio::test]
async fn valid_leases_never_overlap_and_recorded_work_is_not_repeated() {
    assert_no_violation(1, 3, Duration::ZERO).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_soak() {
    assert_no_violation(fastrand::u64(..), 8, Duration::from_secs(90)).await;
}
