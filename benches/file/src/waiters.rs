//! Waiters in other processes: how soon they get a released key, and how much CPU time they use until then.

use std::{
    fs,
    time::{Duration, Instant},
};

use distlock_core::LockManager;
use futures_util::future::{join_all, try_join_all};
use test_support::{RedisServer, TempDir, eventually};
use tokio::{process::Child, time::sleep};

use crate::{
    process::{child, now_ms},
    rounds::print,
    takeover,
};

const PROCESSES: usize = 4;
const IDLE_WAITERS: usize = 100;

/// How long each measurement lasts.
const DURATION: Duration = Duration::from_secs(2);

/// Runs this process as a [`child`], and returns whether the arguments are those of a child. A child has the
/// same kind of runtime as `distlock run`.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run_as_child(arguments: &[String]) -> bool {
    let [role, url, rest @ ..] = arguments else { return false };
    match &**role {
        "take-turns" => take_turns(url, Duration::from_millis(rest[0].parse().expect("milliseconds"))).await,
        "hold" => takeover::hold(url).await,
        "wait" => {
            let locks = LockManager::connect(url).await.expect("a store");
            join_all(rest.iter().map(|key| locks.lock(key).wait_forever().acquire())).await;
        }
        _ => return false,
    }
    true
}

/// Holds the key again and again, and prints when each hold began and ended.
async fn take_turns(url: &str, hold: Duration) {
    let (locks, start, mut holds) =
        (LockManager::connect(url).await.expect("a store"), Instant::now(), Vec::new());
    while start.elapsed() < DURATION {
        let guard = locks.lock("k").wait_forever().acquire().await.expect("a turn");
        let began = now_ms();
        sleep(hold).await;
        holds.push(format!("{began} {}", now_ms()));
        guard.release().await.expect("a release");
    }
    println!("{}", holds.join("\n"));
}

pub(crate) async fn handover(redis: &RedisServer) {
    println!("\nFrom a release to the next holder's start, among {PROCESSES} processes, in ms:");
    let directory = TempDir::new();
    for (name, url, hold) in [
        ("Redis", redis.url(), "2"),
        ("file", directory.lock_url(), "2"),
        ("file", directory.lock_url(), "50"),
    ] {
        let children = (0..PROCESSES).map(|_| child(&["take-turns", &url, hold]).wait_with_output());
        let outputs = try_join_all(children).await.expect("the children's output");
        let texts: Vec<_> = outputs.iter().map(|output| String::from_utf8_lossy(&output.stdout)).collect();
        let times = texts.iter().flat_map(|text| text.split_whitespace());
        let mut times: Vec<f64> = times.map(|time| time.parse().expect("a time")).collect();
        // Holds do not overlap, so their starts and ends alternate.
        times.sort_by(f64::total_cmp);
        let gaps: Vec<_> = times[1..].chunks_exact(2).map(|pair| pair[1] - pair[0]).collect();
        print(&format!("{name}, holds of {hold} ms"), &gaps, 2);
    }
}

/// Returns the CPU time of all threads of the processes. This needs Linux.
fn cpu_time(children: &[Child]) -> Duration {
    let folders = children.iter().map(|child| format!("/proc/{}/task", child.id().expect("a running child")));
    let threads = folders.flat_map(|folder| fs::read_dir(folder).expect("the threads"));
    // An idle thread of a pool may exit at any time.
    let statistics =
        threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("schedstat")).ok());
    Duration::from_nanos(statistics.filter_map(|text| text.split(' ').next()?.parse::<u64>().ok()).sum())
}

pub(crate) async fn idle() {
    println!("\nThe CPU time of {IDLE_WAITERS} idle waiters, in percent of one core:");
    let keys: Vec<_> = (0..IDLE_WAITERS).map(|number| number.to_string()).collect();
    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
    for (label, processes) in [
        ("100 processes, one key", vec![&keys[..1]; IDLE_WAITERS]),
        ("one process, 100 keys", vec![&keys[..]]),
        ("100 processes, 100 keys", keys.chunks(1).collect()),
    ] {
        let directory = TempDir::new();
        let url = directory.lock_url();
        let locks = LockManager::connect(&url).await.expect("a store");
        let _held = try_join_all(keys.iter().map(|key| locks.lock(*key).acquire())).await.expect("free keys");
        let children: Vec<_> =
            processes.iter().map(|keys| child(&[&["wait", &*url], *keys].concat())).collect();
        let waiters = async || {
            let holders = try_join_all(keys.iter().map(|key| locks.inspect(key))).await.expect("the holders");
            holders.into_iter().filter_map(|holder| holder?.waiters).sum::<u64>()
        };
        eventually(Duration::from_secs(60), async || waiters().await == IDLE_WAITERS as u64).await;
        // Waiters poll more often shortly after a grant.
        sleep(Duration::from_secs(8)).await;
        let (before, start) = (cpu_time(&children), Instant::now());
        sleep(DURATION).await;
        let share = cpu_time(&children).saturating_sub(before).div_duration_f64(start.elapsed());
        println!("  {label:<34}{:>10.1}", share * 100.0);
    }
}
