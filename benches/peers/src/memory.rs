//! Measures how much of a process's memory a held lease, a running call and a waiting task take.
//!
//! The memory is the resident memory, read from the system. Each figure is measured in a fresh process,
//! because a later measurement in the same process would reuse pages of an earlier one and show too little.

use std::{fs, future::pending, time::Duration};

use distlock::{LockError, LockGuard, LockManager, distributed_lock};
use test_support::RedisServer;
use tokio::{
    runtime::Builder,
    sync::Semaphore,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{Outcome, table::print_row, turns::fresh};

/// Prints the rows of memory.
pub fn rows() -> Outcome<()> {
    for (what, number, row) in [
        ("held", "100000", "a held lease, bytes each of 100,000"),
        ("running", "100000", "a task that holds a lock by the attribute, bytes each of 100,000"),
        ("detached", "100000", "the same with `detach`"),
        ("attribute", "10000", "a task that waits by the attribute, bytes each of 10,000"),
    ] {
        let server = RedisServer::start();
        print_row(row, &fresh(&["memory", what, number, &server.url()])?, &[]);
    }
    Ok(())
}

/// The part of one process: prints how many bytes each of `number` leases or tasks takes.
pub fn work(what: &str, number: usize, url: &str) -> Outcome<()> {
    Builder::new_multi_thread().enable_all().build()?.block_on(async {
        let locks = LockManager::connect(url).await?;
        distlock::set_default(locks.clone());
        let bytes = match what {
            "held" => held(&locks, number).await?,
            "running" => running(hold, number).await?,
            "detached" => running(hold_detached, number).await?,
            "attribute" => waiting(&locks, number).await?,
            _ => return Err(format!("no figure {what}").into()),
        };
        println!("{bytes}");
        locks.shutdown().await;
        Ok(())
    })
}

#[distributed_lock(key = "one", wait = forever)]
async fn wait() -> Result<(), LockError> {
    Ok(())
}

/// Gets a permit for each function that has started.
static STARTED: Semaphore = Semaphore::const_new(0);

#[distributed_lock(key = "key:{id}", ttl = 60)]
async fn hold(id: usize) -> Result<(), LockError> {
    STARTED.add_permits(1);
    pending().await
}

#[distributed_lock(key = "key:{id}", ttl = 60, detach)]
async fn hold_detached(id: usize) -> Result<(), LockError> {
    STARTED.add_permits(1);
    pending().await
}

/// This process's resident memory in bytes, as Linux reports it.
fn resident() -> Outcome<usize> {
    let statm = fs::read_to_string("/proc/self/statm")?;
    Ok(statm.split(' ').nth(1).ok_or("no pages")?.parse::<usize>()? * 4096)
}

/// Acquires `number` keys, 500 at a time.
pub async fn acquire(locks: &LockManager, number: usize, ttl: Duration) -> Outcome<Vec<LockGuard>> {
    let mut guards = Vec::with_capacity(number);
    for first in (0..number).step_by(500) {
        let mut some = JoinSet::new();
        for key in first..first + 500 {
            some.spawn(locks.lock(format!("key:{key:06}")).ttl(ttl).acquire());
        }
        for guard in some.join_all().await {
            guards.push(guard?);
        }
    }
    Ok(guards)
}

/// Measures a held lease, with the guard and the key's text of 10 bytes.
async fn held(locks: &LockManager, number: usize) -> Outcome<usize> {
    drop(acquire(locks, 500, Duration::from_secs(60)).await?);
    sleep(Duration::from_millis(300)).await;
    let before = resident()?;
    let guards = acquire(locks, number, Duration::from_secs(60)).await?;
    Ok((resident()? - before) / guards.len())
}

/// Measures a task whose call holds its lock. The calls start 500 at a time.
async fn running<F>(call: fn(usize) -> F, number: usize) -> Outcome<usize>
where
    F: Future<Output = Result<(), LockError>> + Send + 'static,
{
    let before = resident()?;
    for first in (0..number).step_by(500) {
        for id in first..first + 500 {
            tokio::spawn(call(id));
        }
        timeout(Duration::from_secs(30), STARTED.acquire_many(500)).await??.forget();
    }
    Ok((resident()? - before) / number)
}

/// Measures a task that waits.
async fn waiting(locks: &LockManager, number: usize) -> Outcome<usize> {
    let _held = locks.lock("one").acquire().await?;
    let before = resident()?;
    let mut tasks = JoinSet::new();
    for _ in 0..number {
        tasks.spawn(wait());
    }
    sleep(Duration::from_secs(2)).await;
    let bytes = (resident()? - before) / number;
    tasks.abort_all();
    Ok(bytes)
}
