//! Counts the server's instructions for each kind of lock with valgrind, and the scripts of a backlog of readers
//! and writers. The counts are the same on a busy machine.
//!
//! This table has Redis 7.0.15's instructions for one acquire and release, relative to a plain lock, which takes
//! 34,000. Lower is better. Where other calls hold permits, a random one of them leaves in each cycle. Among
//! readers, the oldest leaves.
//!
//! | case | instructions |
//! | --- | --- |
//! | An idle semaphore of 5 | 1.39 |
//! | An idle semaphore of 64 | 1.39 |
//! | 64 permits, half in use | 2.91 |
//! | 10,000 permits, no holders | 3.56 |
//! | 10,000 permits, 9,000 holders | 5.97 |
//! | A reader, alone | 4.32 |
//! | A reader beside 1 other | 4.38 |
//! | The same beside 100 | 5.80 |
//! | The same beside 1,000 | 4.33 |
//!
//! In a backlog of 600 calls, of which a tenth are writers, the server runs 2.9 scripts per call.

use std::{
    collections::VecDeque,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use distlock::{LockGuard, LockManager, LockRequest};
use futures_util::future::try_join_all;
use test_support::{RedisServer, eventually, free_port};
use tokio::{runtime::Builder, time::sleep};

use crate::{Outcome, table::number};

/// Cycles of one acquire and one release for each row.
const CYCLES: usize = 500;

/// No renewal is due during a measurement.
const TTL: Duration = Duration::from_secs(3600);

/// Which holder releases in each cycle.
#[derive(Clone, Copy)]
enum Leaves {
    Oldest,
    Random,
}

struct Case {
    name: &'static str,
    request: fn(LockRequest) -> LockRequest,
    /// How many others hold the key during each acquire.
    holders: usize,
    managers: usize,
    leaves: Leaves,
}

const fn alone(name: &'static str, request: fn(LockRequest) -> LockRequest) -> Case {
    Case { name, request, holders: 0, managers: 1, leaves: Leaves::Oldest }
}

const CASES: [Case; 10] = [
    alone("a plain lock", |lock| lock),
    alone("an idle semaphore of 5", |lock| lock.permits(5)),
    alone("an idle semaphore of 64", |lock| lock.permits(64)),
    Case {
        holders: 32,
        managers: 4,
        leaves: Leaves::Random,
        ..alone("64 permits, half in use", |lock| lock.permits(64))
    },
    alone("10,000 permits, no holders", |lock| lock.permits(10_000)),
    Case {
        holders: 9000,
        leaves: Leaves::Random,
        ..alone("10,000 permits, 9,000 holders", |lock| lock.permits(10_000))
    },
    alone("a reader, alone", LockRequest::shared),
    Case { holders: 1, ..alone("a reader beside 1, the oldest leaving first", LockRequest::shared) },
    Case { holders: 100, ..alone("the same beside 100", LockRequest::shared) },
    Case { holders: 1000, ..alone("the same beside 1,000", LockRequest::shared) },
];

pub fn run() -> Outcome<()> {
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let server = Profiled::start().await?;
        println!("| one acquire and release | server instructions | relative to a plain lock |");
        println!("| --- | --- | --- |");
        let mut plain = None;
        for (index, case) in CASES.iter().enumerate() {
            let cost = cost_of(case, &format!("order:{index}"), &server).await?;
            println!("| {} | {} | {:.2} |", case.name, number(cost), cost / *plain.get_or_insert(cost));
        }
        println!("\nscripts per call in a backlog of 600, a tenth of them writers: {:.2}", backlog().await?);
        Ok(())
    })
}

async fn cost_of(case: &Case, key: &str, server: &Profiled) -> Outcome<f64> {
    let mut requests = Vec::new();
    for _ in 0..case.managers {
        let builder = LockManager::builder().url(&server.url).ttl(TTL);
        let locks = builder.connect_timeout(TTL).response_timeout(TTL).connect().await?;
        requests.push((case.request)(locks.lock(key)).wait_forever());
    }
    let others = requests.iter().cycle().take(case.holders).map(|request| request.clone().acquire());
    let mut held: VecDeque<LockGuard> = try_join_all(others).await?.into();
    // A fixed sequence, so that runs are comparable.
    let mut seed = 1_usize;
    let mut random = |below: usize| {
        seed = seed.wrapping_mul(1_103_515_245).wrapping_add(12_345);
        (seed >> 16) % below
    };
    // The first round loads the scripts.
    for cycles in [CYCLES / 5, CYCLES] {
        server.control("--instr=on")?;
        server.control("--zero")?;
        for _ in 0..cycles {
            held.push_back(requests[random(case.managers)].clone().acquire().await?);
            let index = match case.leaves {
                Leaves::Oldest => 0,
                Leaves::Random => random(held.len()),
            };
            held.remove(index).ok_or("no holder")?.release().await?;
        }
    }
    let cost = server.instructions()? / CYCLES as f64;
    server.control("--instr=off")?;
    try_join_all(held.into_iter().map(LockGuard::release)).await?;
    Ok(cost)
}

/// Queues 600 calls behind a writer, and returns how many scripts the server runs for each.
async fn backlog() -> Outcome<f64> {
    const CALLS: u32 = 600;
    let server = RedisServer::start();
    let locks = LockManager::builder().url(server.url()).ttl(TTL).connect().await?;
    let writing = locks.lock("catalog").acquire().await?;
    let mut calls = Vec::new();
    for call in 1..=CALLS {
        let request = locks.lock("catalog").wait_forever();
        let request = if call % 10 == 0 { request } else { request.shared() };
        calls.push(tokio::spawn(request.run(async { sleep(Duration::from_millis(1)).await })));
        sleep(Duration::from_millis(1)).await;
    }
    writing.release().await?;
    for result in try_join_all(calls).await? {
        result?;
    }
    Ok(server.scripts().await as f64 / f64::from(CALLS))
}

/// A Redis server under callgrind.
struct Profiled {
    url: String,
    process: Child,
    directory: PathBuf,
}

impl Profiled {
    async fn start() -> Outcome<Self> {
        let port = free_port();
        let directory = std::env::temp_dir().join(format!("peers-server-cost-{}", std::process::id()));
        std::fs::create_dir_all(&directory)?;
        let mut valgrind = Command::new("valgrind");
        valgrind.args(["--tool=callgrind", "--instr-atstart=no", "--callgrind-out-file=counts"]);
        valgrind.arg(std::env::var_os("DISTLOCK_TEST_SERVER").unwrap_or_else(|| "redis-server".into()));
        // A low `hz` keeps the server's periodic work out of the counts.
        valgrind.args(["--bind", "127.0.0.1", "--save", "", "--hz", "1", "--port", &port.to_string()]);
        let process = valgrind.current_dir(&directory).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let server = Self { url: format!("redis://127.0.0.1:{port}/"), process, directory };
        eventually(Duration::from_secs(60), async || LockManager::connect(&server.url).await.is_ok()).await;
        Ok(server)
    }

    fn control(&self, option: &str) -> Outcome<()> {
        let mut control = Command::new("callgrind_control");
        let status = control.arg(option).arg(self.process.id().to_string()).output()?.status;
        if status.success() { Ok(()) } else { Err(format!("callgrind_control {option} failed").into()) }
    }

    /// Returns the instructions since the counters were last set to zero.
    fn instructions(&self) -> Outcome<f64> {
        self.control("--dump")?;
        let mut dumps = std::fs::read_dir(&self.directory)?.flatten().map(|entry| entry.path());
        let dump = dumps.find(|path| path.extension().is_some()).ok_or("callgrind wrote no dump")?;
        let text = std::fs::read_to_string(&dump)?;
        std::fs::remove_file(dump)?;
        Ok(text.lines().find_map(|line| line.strip_prefix("totals: ")).ok_or("no total")?.parse()?)
    }
}

impl Drop for Profiled {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}
