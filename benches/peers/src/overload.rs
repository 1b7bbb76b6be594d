//! Measures how promptly an overloaded key rejects calls without `wait`, while its holders keep dropping their guards.
//!
//! Calls arrive at random times, whether or not earlier calls have returned. Every run has the same arrivals and holds.

use std::{
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use distlock::{LockError, LockManager, LockRequest};
use fastrand::Rng;
use test_support::{PostgresServer, RedisServer};
use tokio::{
    task::JoinSet,
    time::{sleep, sleep_until},
};

use crate::{Outcome, delay, measure::quantile};

const DURATION: Duration = Duration::from_secs(10);
const HOLD_MS: RangeInclusive<u64> = 250..=750;
const WRITERS_PER_SECOND: usize = 10;

/// Calls a semaphore with 100 permits on PostgreSQL, which is full from 200 calls per second.
pub async fn postgres_semaphore(rate: usize) -> Outcome<()> {
    let server = PostgresServer::start();
    let locks = LockManager::connect(&server.url()).await?;
    send_traffic("calls", locks.lock("k").permits(100), rate).await;
    locks.shutdown().await;
    Ok(())
}

/// Calls a semaphore with 1,000 permits over a round trip of 2 ms. It is full from 2,000 calls per second.
pub async fn redis_semaphore(server: &RedisServer, rate: usize) -> Outcome<()> {
    let locks = LockManager::connect(&delay::proxy(server.port(), Duration::from_millis(2))?).await?;
    send_traffic("calls", locks.lock("k").permits(1000), rate).await;
    locks.shutdown().await;
    Ok(())
}

/// Calls a key for a few writers among `rate` readers per second, over a round trip of 20 ms.
pub async fn writers_among_readers(server: &RedisServer, rate: usize) -> Outcome<()> {
    let locks = LockManager::connect(&delay::proxy(server.port(), Duration::from_millis(20))?).await?;
    tokio::join!(
        send_traffic("readers", locks.lock("k").shared(), rate),
        send_traffic("writers", locks.lock("k"), WRITERS_PER_SECOND),
    );
    locks.shutdown().await;
    Ok(())
}

/// Makes `rate` calls per second, and prints their results.
async fn send_traffic(name: &str, request: LockRequest, rate: usize) {
    let (start, mut random, mut calls) = (Instant::now(), Rng::with_seed(1), JoinSet::new());
    let mut arrival = start;
    while arrival < start + DURATION {
        // The gaps of a Poisson process are distributed exponentially.
        arrival += Duration::from_secs_f64(-(1.0 - random.f64()).ln() / rate as f64);
        sleep_until(arrival.into()).await;
        let (request, hold) = (request.clone(), Duration::from_millis(random.u64(HOLD_MS)));
        calls.spawn(async move {
            let _guard = request.acquire().await?;
            sleep(hold).await;
            Ok(())
        });
    }
    let (mut granted, mut failed, mut busy_ms) = (0, 0, Vec::new());
    for result in calls.join_all().await {
        match result {
            Ok(()) => granted += 1,
            Err(LockError::Busy { waited, .. }) => busy_ms.push(waited.as_secs_f64() * 1000.0),
            Err(_) => failed += 1,
        }
    }
    println!("{name}: {granted} granted, {} busy, {failed} failed", busy_ms.len());
    if !busy_ms.is_empty() {
        let [median, slow] = [0.5, 0.99].map(|of| quantile(busy_ms.clone(), of));
        println!("time to `Busy`: median {median:.1} ms, 99th percentile {slow:.1} ms");
    }
}
