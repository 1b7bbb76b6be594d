//! Measures what dropped guards cost: in a loop, in a mass drop, on an [overloaded key](overload), and while the server is frozen.
//!
//! Each case runs in its own process, so that its peak memory is its own. To compare with an earlier commit, build this
//! program there too.

use std::{
    fs,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use distlock::{LockError, LockManager};
use test_support::RedisServer;
use tokio::{
    runtime::Runtime,
    time::{sleep, timeout},
};

use crate::{Outcome, measure::quantile, memory::acquire, overload};

const COMMANDS: [&str; 3] = ["set", "eval", "evalsha"];
const FREEZE: Duration = Duration::from_secs(60);
const CALLER_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs one case with `number` calls, guards, callers or calls per second.
pub fn run(case: &str, number: usize) -> Outcome<()> {
    let runtime = Runtime::new()?;
    match case {
        "postgres-semaphore" => runtime.block_on(overload::postgres_semaphore(number))?,
        _ => runtime.block_on(on_redis(case, number))?,
    }
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).ok_or("no peak")?;
    println!("peak memory {}", peak.trim());
    Ok(())
}

async fn on_redis(case: &str, number: usize) -> Outcome<()> {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await?;
    match case {
        "loop" => in_a_loop(&locks, number).await?,
        "mass" => all_at_once(&locks, &server, number).await?,
        "frozen" => while_frozen(&locks, &server, number).await,
        "semaphore" => overload::redis_semaphore(&server, number).await?,
        "readers" => overload::writers_among_readers(&server, number).await?,
        _ => return Err(format!("no case {case}").into()),
    }
    println!("{} commands", server.calls(&COMMANDS).await);
    Ok(())
}

async fn in_a_loop(locks: &LockManager, calls: usize) -> Outcome<()> {
    let (start, mut skipped) = (Instant::now(), 0);
    for _ in 0..calls {
        skipped += usize::from(locks.lock("one").acquire_or_none().await?.is_none());
    }
    println!("{skipped} of {calls} calls skipped, in {:?}", start.elapsed());
    Ok(())
}

async fn all_at_once(locks: &LockManager, server: &RedisServer, number: usize) -> Outcome<()> {
    let guards = acquire(locks, number, Duration::from_secs(600)).await?;
    let last = guards.last().ok_or("no guard")?.key().to_owned();
    let start = Instant::now();
    drop(guards);
    println!("dropped in {:?}", start.elapsed());
    let is_free = locks.lock(last).acquire_or_none().await?.is_some();
    println!("the last key is {} after {:?}", if is_free { "acquired" } else { "busy" }, start.elapsed());
    while server.command::<u64>(&["DBSIZE"]).await > 0 {
        sleep(Duration::from_millis(5)).await;
    }
    println!("all released after {:?}", start.elapsed());
    Ok(())
}

/// Each caller holds its own key for a moment, drops the guard, and retries after any failure. Half of them have a timeout.
async fn while_frozen(locks: &LockManager, server: &RedisServer, callers: usize) {
    let errors_after = Arc::new(Mutex::new(Vec::new()));
    let mut first_successes = Vec::new();
    let resumes_at = Instant::now() + Duration::from_secs(1) + FREEZE;
    for caller in 0..callers {
        let (request, errors_after) = (locks.lock(format!("own:{caller}")), Arc::clone(&errors_after));
        let limit = if caller % 2 == 0 { CALLER_TIMEOUT } else { FREEZE };
        first_successes.push(tokio::spawn(async move {
            loop {
                let start = Instant::now();
                match timeout(limit, request.clone().acquire()).await {
                    Ok(Ok(_)) if Instant::now() > resumes_at => return resumes_at.elapsed().as_secs_f64(),
                    Ok(Ok(_guard)) => sleep(Duration::from_millis(200)).await,
                    Ok(Err(error)) => {
                        if matches!(error, LockError::Store { .. }) {
                            errors_after.lock().unwrap().push(start.elapsed().as_secs_f64());
                        }
                        sleep(Duration::from_millis(100)).await;
                    }
                    Err(_) => {}
                }
            }
        }));
    }
    sleep(Duration::from_secs(1)).await;
    server.pause();
    sleep(FREEZE).await;
    server.resume();
    let recoveries: Vec<_> =
        futures_util::future::join_all(first_successes).await.into_iter().flatten().collect();
    let errors_after = errors_after.lock().unwrap().clone();
    for (what, seconds) in [("store errors", errors_after), ("recoveries", recoveries)] {
        let [median, slow] = [0.5, 0.99].map(|of| quantile(seconds.clone(), of));
        println!("{} {what}: median {median:.2} s, 99th percentile {slow:.2} s", seconds.len());
    }
}
