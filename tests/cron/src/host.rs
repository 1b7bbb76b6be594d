//! An instance that has what the `nightly_job` example cannot: another clock or zone, no `max_hold`, or a stuck job.
//!
//! It prints the example's lines. Its settings are environment variables:
//!
//! - `SCHEDULE`, and `ZONE`, which is UTC by default
//! - `MAX_HOLD`, in seconds, if the job has one
//! - `JOB`, which is `hangs` or `blocks` if the job never finishes
//! - `NOW`, the time at which the job's clock starts, if that is not the system's

use std::{
    env::var,
    future::pending,
    io, thread,
    time::{Duration, Instant},
};

use distlock::LockManager;
use jiff::{Timestamp, ZonedDateTime};
use tokio::signal::unix::{SignalKind, signal};

type Error = Box<dyn std::error::Error + Send + Sync>;

async fn job(due: ZonedDateTime) -> Result<(), Error> {
    println!("started the run for {due}");
    match var("JOB").as_deref() {
        Ok("hangs") => pending().await,
        Ok("blocks") => thread::sleep(Duration::MAX),
        _ => println!("finished the run for {due}"),
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let locks = LockManager::builder().url(var("DISTLOCK_URL")?).build()?;
    let mut terminate = signal(SignalKind::terminate())?;
    if let Ok(now) = var("NOW") {
        let (now, start): (Timestamp, _) = (now.parse()?, Instant::now());
        locks.set_cron_clock(move || (now + start.elapsed()).as_microsecond().unsigned_abs());
    }
    let mut request = locks.lock("nightly");
    if let Ok(seconds) = var("MAX_HOLD") {
        request = request.max_hold(Duration::from_secs(seconds.parse()?));
    }
    request.spawn_cron(&var("SCHEDULE")?, var("ZONE").as_deref().unwrap_or("UTC"), job)?;
    terminate.recv().await;
    locks.drain(Duration::from_secs(10)).await;
    Ok(())
}
