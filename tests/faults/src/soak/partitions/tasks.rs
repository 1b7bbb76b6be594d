//! The process of a client: a soak worker, with more tasks.
//!
//! The soak's random calls rarely hold a lock at the worst moment, so these tasks make sure of it:
//!
//! - Each client runs a function that never returns, and the other clients wait for its key. Whichever client a fault cuts
//!   off has a lease, and a successor.
//! - Several times a second, all clients race for a free key, so both sides of a partition want one from its first moment.
//! - Probes lock keys that nobody has used before. They show when the library grants locks, regardless of other holders.
//! - Jobs keep arriving, and their completion records outlast every fault.

use std::{io, process, time::Duration};

use tokio::{task::JoinSet, time::sleep};

use super::{
    super::{
        calls::Call,
        load::{FIRST_EXTRA_KEY, FIRST_JOB_KEY, name},
        record::{micros, now},
        worker::Worker,
    },
    CLIENTS,
};
use crate::{Outcome, chance::Chance, judge::Held};

/// Longer than any run of the test.
const FOREVER: Duration = Duration::from_secs(24 * 3600);
const SHORT_WORK: Duration = Duration::from_millis(50);
/// The races take turns at these keys. Each is free again before its next race.
const RACE_KEYS: u64 = 16;
const RACE_INTERVAL: Duration = Duration::from_millis(250);
/// Longer than the response timeout, so that a grant that only arrives then still meets the winner.
const RACE_WORK: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const JOB_INTERVAL: Duration = Duration::from_secs(2);
/// How many of the latest jobs are retried. Together, they cover more time than a fault and the recovery from it.
const RETRIED_JOBS: u64 = 45;

/// Returns the key of the long function of the client with this index.
pub(super) fn long_key(client: usize) -> u64 {
    FIRST_EXTRA_KEY + client as u64
}

fn race_key(race: u64) -> u64 {
    long_key(CLIENTS) + race
}

/// Returns the number under which the probes in the hash slot of this plain key are recorded.
pub(super) fn probe_key(plain_key: u64) -> u64 {
    race_key(RACE_KEYS) + plain_key
}

/// Works until the standard input ends. The words are the client's index, the TTL of its long function, and those of a
/// worker.
///
/// # Errors
/// The record cannot be written, or a word is missing.
pub async fn work(words: &[String]) -> Outcome<()> {
    let [index, long_ttl, words @ ..] = words else { return Err("an index and a TTL are missing".into()) };
    let (index, long_ttl, worker) = (index.parse::<usize>()?, long_ttl.parse()?, Worker::from_words(words)?);
    let mut tasks = JoinSet::new();
    for owner in 0..CLIENTS {
        let (work, ttl) = if owner == index { (FOREVER, long_ttl) } else { (SHORT_WORK, worker.load.ttl) };
        tasks.spawn(lock_repeatedly(worker.clone(), long_key(owner), work, ttl));
    }
    for number in 0..RACE_KEYS {
        tasks.spawn(race(worker.clone(), number));
    }
    tasks.spawn(probe(worker.clone()));
    if !worker.load.is_quorum {
        tasks.spawn(run_jobs(worker.clone(), 1));
        tasks.spawn(run_jobs(worker.clone(), RETRIED_JOBS));
    }
    tokio::select! {
        result = worker.run() => result,
        // These tasks only end by failing. After a return, the runtime would wait for the worker's read of its input.
        Some(result) = tasks.join_next() => {
            eprintln!("a client's task has failed: {result:?}");
            process::exit(1)
        }
    }
}

async fn lock_repeatedly(worker: Worker, key: u64, work: Duration, ttl: u64) -> io::Result<()> {
    let mut chance = Chance::new(worker.seed, key);
    loop {
        let mut call = Call::new(&worker.locks, &worker.log, worker.load, &mut chance);
        call.work = work;
        call.plain(key, ttl).await?;
        // Redlock has no FIFO order, so without a pause, the key's owner could starve.
        sleep(2 * SHORT_WORK).await;
    }
}

/// Locks a race's key whenever it is that key's turn. All clients share the clock.
async fn race(worker: Worker, number: u64) -> io::Result<()> {
    let mut chance = Chance::new(worker.seed, race_key(number));
    let (turn, cycle) = (number * micros(RACE_INTERVAL), RACE_KEYS * micros(RACE_INTERVAL));
    loop {
        // With jitter, because simultaneous calls would split Redlock's nodes, and nobody would win.
        let until_turn = cycle - (now() + cycle - turn) % cycle + chance.below(micros(SHORT_WORK));
        sleep(Duration::from_micros(until_turn)).await;
        let mut call = Call::new(&worker.locks, &worker.log, worker.load, &mut chance);
        (call.wait, call.work) = (0, RACE_WORK);
        call.plain(race_key(number), worker.load.ttl).await?;
    }
}

/// Starts calls at a fixed rate, so that a call that hangs does not hide a recovery.
async fn probe(worker: Worker) -> io::Result<()> {
    let mut calls = JoinSet::new();
    loop {
        for plain_key in 0..worker.load.keys {
            // The hash tag leads to the same shard as the plain key.
            let unused = format!("{{lock:{}}}:{}", name(plain_key), fastrand::u64(..));
            let Worker { locks, log, load, .. } = worker.clone();
            calls.spawn(async move {
                let (asked, request) = (now(), locks.lock(unused).ttl(Duration::from_millis(load.ttl)));
                let Ok(at) = request.run(async { now() }).await else { return Ok(()) };
                log.held(Held { key: probe_key(plain_key), token: 0, asked, leased: at, from: at, to: at })
            });
        }
        sleep(PROBE_INTERVAL).await;
        while let Some(result) = calls.try_join_next() {
            result??;
        }
    }
}

/// Keeps running one of the `latest` jobs. All clients share the clock, and so agree on the jobs.
async fn run_jobs(worker: Worker, latest: u64) -> io::Result<()> {
    let mut chance = Chance::new(worker.seed, FIRST_JOB_KEY + latest);
    loop {
        let key = FIRST_JOB_KEY + (now() / micros(JOB_INTERVAL)).saturating_sub(chance.below(latest));
        let call = Call::new(&worker.locks, &worker.log, worker.load, &mut chance);
        if key.is_multiple_of(2) {
            call.once(key).await?;
        } else {
            call.replay(key, &mut chance).await?;
        }
        sleep(Duration::from_millis(chance.below(200))).await;
    }
}
