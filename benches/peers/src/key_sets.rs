//! Measures one call that locks 100 or 1,000 keys, on each store.

use std::time::{Duration, Instant};

use distlock::LockManager;
use test_support::{PostgresServer, RedisServer, TempDir};

use crate::{Outcome, table::print_row};

/// Prints the time to acquire, renew and release each set, and the ratio of the two sizes within each round.
pub fn rows(rounds: usize) -> Outcome<()> {
    let (redis, postgres, directory) =
        (RedisServer::start(), PostgresServer::start_with(&["fsync=on"], &[]), TempDir::new());
    let stores = [("Redis", redis.url()), ("PostgreSQL", postgres.url()), ("file", directory.lock_url())];
    tokio::runtime::Runtime::new()?.block_on(async {
        for (name, url) in stores {
            let locks = LockManager::builder().url(url).ttl(Duration::from_secs(600)).connect().await?;
            // This creates the shards, and caches the scripts and the query plans.
            millis_for(&locks, 1000).await?;
            let (mut hundred, mut thousand) = (Vec::new(), Vec::new());
            for _ in 0..rounds {
                hundred.push(millis_for(&locks, 100).await?);
                thousand.push(millis_for(&locks, 1000).await?);
            }
            let ratios: Vec<_> =
                thousand.iter().zip(&hundred).map(|(thousand, hundred)| thousand / hundred).collect();
            print_row(&format!("{name}, 100 keys, ms"), &hundred, &[]);
            print_row(&format!("{name}, 1,000 keys, ms"), &thousand, &[]);
            print_row(&format!("{name}, 1,000 keys relative to 100"), &ratios, &[]);
        }
        Ok(())
    })
}

async fn millis_for(locks: &LockManager, count: usize) -> Outcome<f64> {
    let start = Instant::now();
    let guard = locks.lock_all((0..count).map(|number| format!("layer:{number}"))).acquire().await?;
    guard.renew().await?;
    guard.release().await?;
    Ok(start.elapsed().as_secs_f64() * 1000.0)
}
