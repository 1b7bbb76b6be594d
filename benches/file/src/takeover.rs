//! How soon a waiting process gets a key whose holder releases it or is killed.

use std::time::Duration;

use distlock_core::LockManager;
use futures_util::future::join_all;
use test_support::{TempDir, eventually};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader, stdin},
    process::Child,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    process::{child, now_ms},
    rounds::print,
};

/// Waiters poll less often the longer a key is held.
const HOLDS: [Duration; 3] = [Duration::from_millis(200), Duration::from_secs(1), Duration::from_secs(9)];

/// The samples run concurrently, each in its own directory. They start this far apart, so that they rarely compete for
/// a core.
const STAGGER: Duration = Duration::from_millis(250);

/// The holds are up to this much longer, so that they end at different points between two polls.
const SPREAD: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
pub(crate) enum End {
    Release,
    Kill,
}

/// Runs in a child: waits for the key, prints when it was granted, and holds it until the input ends.
pub(crate) async fn hold(url: &str) {
    let locks = LockManager::connect(url).await.expect("a store");
    let guard = locks.lock("k").wait_forever().acquire().await.expect("a turn");
    println!("{}", now_ms());
    stdin().read_to_end(&mut Vec::new()).await.expect("the input");
    guard.release().await.expect("a release");
}

async fn granted_at_ms(process: &mut Child) -> f64 {
    let mut lines = BufReader::new(process.stdout.take().expect("a pipe")).lines();
    lines.next_line().await.expect("the output").expect("a line").parse().expect("a time")
}

/// Returns the milliseconds from the end of one hold to the waiter's start.
async fn sample(end: End, hold: Duration) -> f64 {
    let directory = TempDir::new();
    let url = directory.lock_url();
    let locks = LockManager::connect(&url).await.expect("a store");
    let mut holder = child(&["hold", &url]);
    granted_at_ms(&mut holder).await;
    let ends_at = Instant::now() + hold;
    let mut waiter = child(&["hold", &url]);
    let waiters = async || locks.inspect("k").await.expect("the holder").and_then(|holder| holder.waiters);
    eventually(Duration::from_secs(60), async || waiters().await == Some(1)).await;
    sleep_until(ends_at).await;

    let ended_at_ms = now_ms();
    match end {
        End::Release => drop(holder.stdin.take()),
        End::Kill => holder.start_kill().expect("a running child"),
    }
    let gap = granted_at_ms(&mut waiter).await - ended_at_ms;
    for mut process in [holder, waiter] {
        // This ends the input first.
        process.wait().await.expect("an exit");
    }
    gap
}

pub(crate) async fn measure(end: End, samples: usize) {
    let event = match end {
        End::Release => "a release",
        End::Kill => "the holder's kill",
    };
    println!("\nFrom {event} to the start of a waiting process, in files, in ms:");
    let samples = u32::try_from(samples).expect("fewer rounds");
    for hold in HOLDS {
        let gaps = join_all((0..samples).map(async |number| {
            sleep(STAGGER * number).await;
            sample(end, hold + SPREAD * number / samples).await
        }))
        .await;
        print(&format!("after a hold of {hold:?}"), &gaps, 1);
        println!("  {:<34}{:>10.1}", "  the longest", gaps.into_iter().fold(0.0, f64::max));
    }
}
