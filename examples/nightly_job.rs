//! A job that every replica starts, and that is done once. If the replica that does it dies, the next one begins.
//!
//! ```sh
//! DISTLOCK_URL=redis://127.0.0.1/ cargo run --example nightly_job -- 2026-11-24   # in several terminals
//! ```
//! The argument is the day, as the scheduler names it. Kill the replica that begins, and see the next one take over.
//! Without `DISTLOCK_URL`, one process plays three replicas.

use std::{env, time::Duration};

use distlock::{LockError, LockManager, distributed_lock};

/// `date` is the day for which the job is scheduled, and not what the clock says when it begins: replicas whose clocks
/// differ do the same night once. `once` is longer than they differ, and `max_hold` stops a job that hangs.
#[distributed_lock(key = "nightly:{date}", once = "20h", wait = "2h", max_hold = "1h", on_busy = skip)]
async fn clean_up(date: &str, replica: u32) -> Result<Option<u32>, LockError> {
    println!("replica {replica}: cleaning up for {date}");
    tokio::time::sleep(Duration::from_millis(500)).await;
    Ok(Some(17))
}

async fn night(replica: u32) -> Result<(), LockError> {
    let date = env::args().nth(1).unwrap_or_else(|| "2026-11-23".to_owned());
    match clean_up(&date, replica).await? {
        Some(removed) => println!("replica {replica}: removed {removed} rows"),
        None => println!("replica {replica}: skipped, another replica has done it"),
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), LockError> {
    if let Ok(url) = env::var("DISTLOCK_URL") {
        distlock::set_default(LockManager::connect(url).await?);
        return night(std::process::id()).await;
    }
    distlock::set_default(LockManager::in_memory());
    let (one, two, three) = tokio::join!(night(1), night(2), night(3));
    one.and(two).and(three)
}
