//! Takes permits of one semaphore again and again until its input ends. For each call, it writes a line like those
//! of `main.rs`, with the permit's number in place of the key.
//!
//! `./test.sh long upgrade` also builds it with the previous release, so it can only use that API.

use std::{error::Error, io::Read, time::Duration};

use distlock::{LockError, LockManager, LockRequest};
use rustix::time::{ClockId, clock_gettime};
use tokio::{select, sync::watch, task::JoinSet, time::sleep};

/// Returns the time in us, by the clock that all processes of a host share.
fn now() -> i64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec * 1_000_000 + now.tv_nsec / 1000
}

async fn take(request: LockRequest, lasts: Duration, mut end: watch::Receiver<()>) -> Result<(), LockError> {
    loop {
        let asked = now();
        let guard = select! {
            guard = request.clone().acquire() => guard?,
            _ = end.changed() => return Ok(()),
        };
        let from = now();
        sleep(lasts).await;
        println!("{} {asked} {from} {} 0", guard.permit(), now());
        guard.release().await?;
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = std::env::args().collect();
    let [_, url, tasks, lasts, permits] = &words[..] else {
        return Err("usage: permits URL TASKS SECTION_MS PERMITS".into());
    };
    let locks = LockManager::connect(url).await?;
    let request = locks.lock("provider").permits(permits.parse()?).wait_forever();
    let (over, end) = watch::channel(());
    let mut calls = JoinSet::new();
    for _ in 0..tasks.parse::<u32>()? {
        calls.spawn(take(request.clone(), Duration::from_millis(lasts.parse()?), end.clone()));
    }
    tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new())).await??;
    over.send_replace(());
    for ended in calls.join_all().await {
        ended?;
    }
    locks.shutdown().await;
    Ok(())
}
