//! Measures many tasks that take many keys, each chosen at random.

use std::{
    fmt::Write,
    process::{Command, Stdio},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use test_support::RedisServer;
use tokio::runtime::Builder;

use crate::{
    Outcome,
    client::Client,
    measure::{ServerCpu, cpu_time, now, quantile},
    table::{number, print_row},
};

const PROCESSES: usize = 4;
const TASKS_EACH: usize = 250;
const KEYS: usize = 100;

/// Turns during this time do not count, because the processes are starting and connecting.
const WARM_UP: Duration = Duration::from_secs(1);
const MEASURED: Duration = Duration::from_secs(2);

/// Returns the interval in which turns count, if the processes start at `start`.
fn window(start: u64) -> [u64; 2] {
    let begin = start + WARM_UP.as_nanos() as u64;
    [begin, begin + MEASURED.as_nanos() as u64]
}

/// The time in which a task held a key, in nanoseconds of the host's clock.
struct Turn {
    task: usize,
    key: usize,
    /// When the task called the library.
    requested: u64,
    start: u64,
    end: u64,
}

impl Turn {
    /// Reads a line of [`work`].
    fn parse(line: &str) -> Outcome<Self> {
        let numbers: Vec<u64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
        let [task, key, requested, start, end] = numbers[..] else { return Err(line.into()) };
        Ok(Self { task: task as usize, key: key as usize, requested, start, end })
    }
}

/// The part of one process, from `start` on (nanoseconds of the host's clock): prints its CPU time in seconds,
/// and the turns of its tasks. If the body `awaits`, each turn sleeps for 1 ms.
pub fn work(name: &str, url: &str, awaits: bool, seed: u64, start: u64) -> Outcome<()> {
    let [begin, end] = window(start);
    Builder::new_multi_thread().worker_threads(2).enable_all().build()?.block_on(async {
        let client = Client::named(name, url).await?;
        let all: Vec<_> = (0..TASKS_EACH).map(|_| Arc::new(Mutex::new(Vec::new()))).collect();
        for (task, turns) in all.iter().enumerate() {
            let (client, turns) = (client.clone(), Arc::clone(turns));
            let mut draws = Draws { state: seed + task as u64 };
            // One task always holds its keys for a millisecond. Empty bodies take less than a microsecond, so
            // they would hardly ever overlap if a lock admitted two at once.
            let sleeps = awaits || task == 0;
            tokio::spawn(async move {
                loop {
                    let (key, requested) = (draws.draw(), now());
                    let turn = || {
                        let turns = Arc::clone(&turns);
                        async move {
                            let start = now();
                            if sleeps {
                                tokio::time::sleep(Duration::from_millis(1)).await;
                            }
                            let turn = Turn { task, key, requested, start, end: now() };
                            if (begin..end).contains(&start) {
                                turns.lock().unwrap_or_else(PoisonError::into_inner).push(turn);
                            }
                        }
                    };
                    client.locked(&format!("key:{key}"), turn).await;
                }
            });
        }
        tokio::time::sleep(Duration::from_nanos(begin.saturating_sub(now()))).await;
        let cpu = cpu_time();
        tokio::time::sleep(Duration::from_nanos(end.saturating_sub(now()))).await;
        let mut output = format!("{}\n", cpu_time() - cpu);
        for turns in all {
            for Turn { task, key, requested, start, end } in
                &*turns.lock().unwrap_or_else(PoisonError::into_inner)
            {
                writeln!(output, "{task} {key} {requested} {start} {end}")?;
            }
        }
        print!("{output}");
        // The tasks never end.
        std::process::exit(0)
    })
}

/// Draws the numbers of keys.
struct Draws {
    state: u64,
}

impl Draws {
    fn draw(&mut self) -> usize {
        // SplitMix64.
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % KEYS as u64) as usize
    }
}

/// What a library did, a value for each round.
#[derive(Default)]
struct Runs {
    per_second: Vec<f64>,
    /// The CPU time of a turn, in microseconds.
    server_us: Vec<f64>,
    clients_us: Vec<f64>,
    /// The 99th percentile and the maximum of the waits, in milliseconds.
    wait_99_ms: Vec<f64>,
    longest_wait_ms: Vec<f64>,
    never_served: Vec<f64>,
    /// Turns that began before another task's turn with the same key had ended.
    overlaps: Vec<f64>,
}

/// Lets each library have its turn in each round.
fn in_turns<const N: usize>(names: [&str; N], body: &str, rounds: usize) -> Outcome<[Runs; N]> {
    let server = RedisServer::start();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let mut all = std::array::from_fn(|_| Runs::default());
    for round in 0..rounds {
        for (name, runs) in names.iter().zip(&mut all) {
            runtime.block_on(server.command::<String>(&["FLUSHALL"]));
            runtime.block_on(run(name, &server.url(), body, round, runs))?;
        }
    }
    Ok(all)
}

/// Prints the rows of contended keys, relative to the bare queue.
pub fn rows(rounds: usize) -> Outcome<()> {
    for body in ["empty", "1 ms"] {
        let [queue, fair, unfair, rslock] =
            in_turns(["bare queue", "distlock", "distlock, not fair", "rslock"], body, rounds)?;
        let row = |what: &str, of: fn(&Runs) -> &Vec<f64>, is_relative: bool| {
            let values = |runs| -> Vec<f64> {
                let pairs = of(runs).iter().zip(of(&queue));
                pairs.map(|(value, queue)| if is_relative { value / queue } else { *value }).collect()
            };
            let baseline = number(quantile(of(&queue).clone(), 0.5));
            let what =
                format!("{what}{} (bare queue: {baseline})", if is_relative { ", relative" } else { "" });
            print_row(&format!("{body} body, fair: {what}"), &values(&fair), &values(&rslock));
            print_row(&format!("{body} body, not fair: {what}"), &values(&unfair), &[]);
        };
        row("cycles a second", |runs| &runs.per_second, true);
        row("CPU time of the server for a cycle, us", |runs| &runs.server_us, true);
        row("CPU time of the clients for a cycle, us", |runs| &runs.clients_us, true);
        row("99th percentile of the waits, ms", |runs| &runs.wait_99_ms, false);
        row("longest wait, ms", |runs| &runs.longest_wait_ms, false);
        row("tasks never served in 2 s", |runs| &runs.never_served, false);
        row("overlaps", |runs| &runs.overlaps, false);
    }
    Ok(())
}

async fn run(name: &str, url: &str, body: &str, round: usize, runs: &mut Runs) -> Outcome<()> {
    let mut server = ServerCpu::of(url).await?;
    let start = now();
    let [begin, end] = window(start);
    let mut workers = Vec::new();
    for process in 0..PROCESSES {
        let seed = (round * PROCESSES + process) * TASKS_EACH;
        let mut worker = Command::new(std::env::current_exe()?);
        worker.args(["keys", name, url, body, &seed.to_string(), &start.to_string()]);
        workers.push(worker.stdout(Stdio::piped()).spawn()?);
    }
    tokio::time::sleep(Duration::from_nanos(begin.saturating_sub(now()))).await;
    let cpu = server.read().await?;
    tokio::time::sleep(Duration::from_nanos(end.saturating_sub(now()))).await;
    let cpu = server.read().await? - cpu;
    let (mut turns, mut clients_cpu) = (Vec::new(), 0.0);
    for (process, worker) in workers.into_iter().enumerate() {
        let output = String::from_utf8(worker.wait_with_output()?.stdout)?;
        let (cpu, rest) = output.split_once('\n').ok_or("a process has ended early")?;
        clients_cpu += cpu.parse::<f64>()?;
        for line in rest.lines() {
            let turn = Turn::parse(line)?;
            turns.push(Turn { task: process * TASKS_EACH + turn.task, ..turn });
        }
    }
    let mut served = [0.0; PROCESSES * TASKS_EACH];
    for turn in &turns {
        served[turn.task] += 1.0;
    }
    let sum = turns.len() as f64;
    runs.per_second.push(sum / MEASURED.as_secs_f64());
    runs.server_us.push(cpu / sum * 1e6);
    runs.clients_us.push(clients_cpu / sum * 1e6);
    let waits: Vec<_> = turns.iter().map(|turn| (turn.start - turn.requested) as f64 / 1e6).collect();
    runs.longest_wait_ms.push(waits.iter().copied().fold(0.0, f64::max));
    runs.wait_99_ms.push(quantile(waits, 0.99));
    runs.never_served.push(served.iter().filter(|turns| **turns == 0.0).count() as f64);
    turns.sort_unstable_by_key(|turn| (turn.key, turn.start));
    let overlap = |pair: &&[Turn]| pair[0].key == pair[1].key && pair[1].start < pair[0].end;
    runs.overlaps.push(turns.windows(2).filter(overlap).count() as f64);
    Ok(())
}
