//! Starts three processes that take turns at one lock. One of them is killed while it holds the lock, and another
//! takes over.
//!
//! ```sh
//! cargo run -p quickstart                                     # in a directory
//! DISTLOCK_URL=redis://127.0.0.1/ cargo run -p quickstart     # on a server
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::{self, BufRead, BufReader, Read},
    process::{self, Child, Command, ExitCode, Stdio},
    time::{Duration, Instant},
};

use distlock::{LockError, LockManager, distributed_lock};

type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

/// Only one process at a time runs this function for a report. If that process dies, a lock in a directory is free at
/// once, and a lock on a server after the TTL of 3 s.
#[distributed_lock(key = "report:{id}", ttl = "3s", wait = "1m")]
async fn build_report(id: u64, worker: &str, takes: Duration) -> Result<(), LockError> {
    println!("{worker} has the lock");
    tokio::time::sleep(takes).await;
    println!("{worker} is done");
    Ok(())
}

/// The main loop of each worker process.
async fn work(name: &str, url: &str) -> Result<()> {
    distlock::set_default(LockManager::connect(url).await?);
    for turn in 1.. {
        // The victim's second turn is long, so that it is still working when it is killed.
        let takes = if (name, turn) == (VICTIM, 2) { 60_000 } else { 300 };
        build_report(7, name, Duration::from_millis(takes)).await?;
    }
    Ok(())
}

// The rest of this file starts the workers, kills one, and prints what happens.

const WORKERS: [&str; 3] = ["alice", "bob", "carol"];
const VICTIM: &str = "bob";

#[tokio::main]
async fn main() -> ExitCode {
    let result = match &env::args().collect::<Vec<_>>()[1..] {
        [worker, name] if worker == "--worker" => run_worker(name).await,
        _ => run_demo().await,
    };
    distlock::shutdown().await;
    if let Err(error) = &result {
        eprintln!("quickstart: {error}");
    }
    if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Works until the demo closes this process's standard input.
async fn run_worker(name: &str) -> Result<()> {
    let url = env::var("DISTLOCK_URL")?;
    let (stop, stopped) = tokio::sync::oneshot::channel();
    std::thread::spawn(|| stop.send(io::stdin().read_to_end(&mut Vec::new())));
    tokio::select! {
        result = work(name, &url) => result.inspect_err(|_| println!("{name} has failed")),
        _ = stopped => Ok(()),
    }
}

async fn run_demo() -> Result<()> {
    if let Ok(url) = env::var("DISTLOCK_URL") {
        // Report a wrong URL once, and not in each worker.
        LockManager::connect(&url).await?;
        println!("Three processes share the lock `report:7`, in the store that DISTLOCK_URL names.");
        println!("On a server, the takeover from a dead process takes up to one TTL, which is 3 s here.\n");
        return watch_workers(&url);
    }
    // Locks do not belong in the system's temporary directory, which cleaners empty and services may not share.
    let directory = env::current_exe()?.with_file_name(format!("quickstart-locks-{}", process::id()));
    fs::create_dir(&directory)?;
    let path = directory.display().to_string();
    let url = format!("file://{}", path.replace('%', "%25").replace('?', "%3F").replace('#', "%23"));
    println!("Three processes share the lock `report:7`, in {url}.\n");
    let result = watch_workers(&url);
    fs::remove_dir_all(&directory)?;
    result?;
    println!(
        "In a directory, a dead process's lock is free at once. On a server, the takeover takes up to one TTL."
    );
    println!(
        "To lock across machines, change the URL: DISTLOCK_URL=redis://127.0.0.1/ cargo run -p quickstart"
    );
    Ok(())
}

fn watch_workers(url: &str) -> Result<()> {
    // The workers share one pipe, so their lines arrive in the order in which they were written.
    let (reader, writer) = io::pipe()?;
    let mut workers = BTreeMap::new();
    for name in WORKERS {
        let mut command = Command::new(env::current_exe()?);
        command.args(["--worker", name]).env("DISTLOCK_URL", url);
        workers.insert(name, command.stdin(Stdio::piped()).stdout(writer.try_clone()?).spawn()?);
    }
    drop(writer);
    let mut output = BufReader::new(reader);
    let most_holders = narrate(&mut output, &mut workers);
    for worker in workers.values_mut() {
        // This closes the worker's standard input first.
        worker.wait()?;
    }
    match most_holders? {
        1 => println!("\nNo two processes held the lock at the same time."),
        most => {
            println!("\n{most} processes held the lock at once. `memory://` only locks within one process.");
        }
    }
    Ok(())
}

/// Prints the workers' lines, and kills the victim in its second turn. Returns the highest number of concurrent
/// holders, once two more reports have been built.
fn narrate(output: &mut impl BufRead, workers: &mut BTreeMap<&str, Child>) -> Result<usize> {
    let start = Instant::now();
    let print = |text: &str| println!("{:4.1} s  {text}", start.elapsed().as_secs_f32());
    let (mut holders, mut most_holders) = (BTreeSet::new(), 0);
    let (mut victim_turns, mut reports_after_kill) = (0, 0);
    for line in output.lines() {
        let line = line?;
        print(&line);
        let (name, event) = line.split_once(' ').ok_or("a worker printed an unknown line")?;
        match event {
            "has the lock" => {
                holders.insert(name.to_owned());
                most_holders = most_holders.max(holders.len());
                victim_turns += u32::from(name == VICTIM);
            }
            "is done" => {
                holders.remove(name);
                reports_after_kill += u32::from(victim_turns == 2);
            }
            _ => break,
        }
        if let Some(victim) = workers.get_mut(name).filter(|_| name == VICTIM && victim_turns == 2) {
            victim.kill()?;
            holders.remove(name);
            print(&format!("{name} is killed while holding the lock"));
        }
        if reports_after_kill == 2 {
            return Ok(most_holders);
        }
    }
    Err("a worker has failed".into())
}
