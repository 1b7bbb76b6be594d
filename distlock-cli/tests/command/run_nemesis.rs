//! `distlock run` under seeded random faults, with and without a terminal: two commands never overlap, unless the key
//! is deleted or the process that renews the lease is stalled.
//!
//! ```sh
//! DISTLOCK_SEED=7 DISTLOCK_SECONDS=600 cargo test --workspace --all-features --test command nemesis -- --ignored --nocapture
//! ```

use std::{
    collections::BTreeMap,
    fs::{create_dir_all, read_to_string, remove_dir_all},
    ops::Range,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use test_support::{
    Proxy, RedisServer, TempDir, eventually,
    judge::{Forgotten, Held, judge},
};
use tokio::{process::Command, task::JoinSet, time::sleep};

use crate::{SOON, process::DISTLOCK, scene::Process};

const WORKERS: usize = 3;
/// In hundredths of a second, like all integer times in this file.
const TTL: u64 = 100;
/// The hidden subcommand of the process that renews the lease.
const RENEWER: &str = "__holder";
/// How long `distlock` may take to kill its command after it, or the host, has resumed.
const KILL_DELAY: u64 = 30;
/// If a 5 ms sleep takes longer than this, the host counts as overloaded.
const BUSY: Duration = Duration::from_millis(25);

/// Appends a timestamp at each heartbeat. If `STUBBORN` is set, the script ignores SIGTERM. The first sleep separates
/// the first beat from the previous holder's last one, at this clock's resolution.
const STEP: &str = r#"
[ "$STUBBORN" ] && trap '' TERM
sleep 0.01
for beat in $(seq "$BEATS"); do
    read -r up rest < /proc/uptime && echo "$RUN $up" >> "$RECORD"
    sleep 0.02
done
"#;

/// The ways in which a command runs its step: itself, as a child, in another group, and in another session.
const COMMANDS: [&str; 4] = [
    r#"eval "$STEP""#,
    r#"sh -c "$STEP"; true"#,
    r#"timeout 1h sh -c "$STEP"; true"#,
    r#"setsid sh -c "$STEP"; true"#,
];

/// Runs its arguments as a job with its own process group. Without job control, `wait` continues while the job is stopped.
const CALLER: &str = r#"set -m; "$@" </dev/null >/dev/null 2>&1 & set +m; wait $!"#;

/// Reads the same monotonic clock as the commands.
fn now() -> u64 {
    hundredths(&read_to_string("/proc/uptime").expect("the host's uptime"))
}

fn hundredths(up: &str) -> u64 {
    up.split(' ').next().and_then(|up| up.replace('.', "").parse().ok()).expect("seconds")
}

/// The events that excuse an overlap between two commands.
#[derive(Default)]
struct History {
    /// When the process that renews the lease was stopped and resumed, by run number.
    stopped: Vec<(u64, Range<u64>)>,
    /// When the key was deleted, or the host was too busy to schedule a thread in time.
    forgotten: Vec<Forgotten>,
}

impl History {
    fn forget(&mut self, from: u64, notices_within: u64) {
        let to = now() + 1;
        self.forgotten.push(Forgotten { key: 0, from, to, noticed: to + notices_within });
    }

    /// Parses the heartbeats into the intervals in which each command ran while its lease could be renewed.
    fn read(&self, record: &Path) -> Vec<Held> {
        let mut ran = BTreeMap::<u64, Held>::new();
        for line in read_to_string(record).unwrap_or_default().lines() {
            let (run, at) = line.split_once(' ').expect("a beat");
            let at = hundredths(at);
            let begun = Held { leased: at.saturating_sub(TTL), from: at, to: at + 1, ..Held::default() };
            ran.entry(run.parse().expect("a run")).or_insert(begun).to = at.max(begun.from + 1);
        }
        for (run, stopped) in &self.stopped {
            let held =
                ran.get_mut(run).filter(|held| (stopped.start..=stopped.end + KILL_DELAY).contains(&held.to));
            if let Some(held) = held {
                held.to = stopped.start.max(held.from);
            }
        }
        ran.into_values().collect()
    }
}

/// The runs of one soak. All processes of a run have its marker in their environment.
struct Runs {
    url: String,
    ttl: &'static str,
    record: PathBuf,
    /// The number of each worker's current run.
    current: [AtomicU64; WORKERS],
}

impl Runs {
    fn marker(&self, run: u64) -> String {
        format!("SOAK_RUN={}:{run}", self.record.display())
    }

    /// Returns the run with the latest heartbeat.
    fn latest(&self) -> Option<u64> {
        read_to_string(&self.record).ok()?.lines().last()?.split(' ').next()?.parse().ok()
    }

    /// Picks a run, which is usually the holder, and otherwise may be a waiter.
    fn pick(&self, random: &mut fastrand::Rng) -> u64 {
        let any = self.current[random.usize(0..WORKERS)].load(Ordering::Relaxed);
        if random.u8(0..4) == 0 { any } else { self.latest().unwrap_or(any) }
    }

    /// Runs commands under the lock in a loop.
    async fn work(self: Arc<Self>, worker: usize, mut random: fastrand::Rng) {
        for run in (worker as u64..).step_by(WORKERS) {
            let mut job = vec![
                "env".to_owned(),
                "--default-signal".to_owned(),
                "--unset=DISTLOCK_USERNAME".to_owned(),
                "--unset=DISTLOCK_PASSWORD".to_owned(),
                self.marker(run),
                format!("RECORD={}", self.record.display()),
                format!("RUN={run}"),
                format!("STEP={STEP}"),
                format!("BEATS={}", random.u32(1..60)),
                format!("STUBBORN={}", if random.bool() { "yes" } else { "" }),
                DISTLOCK.to_owned(),
            ];
            let flags = ["--url", &self.url, "--ttl", self.ttl, "--wait", "20s", "--grace", "150ms"];
            let command = ["--", "sh", "-c", COMMANDS[random.usize(0..COMMANDS.len())]];
            job.extend([&["run", "k"][..], &flags, &command].concat().into_iter().map(str::to_owned));
            let caller = ["-c", CALLER, "bash"];
            let (_terminal, mut child) = if random.bool() {
                let (terminal, device) = pty_process::open().expect("a terminal");
                let bash = pty_process::Command::new("bash").args(caller).args(job).kill_on_drop(true);
                (Some(terminal), bash.spawn(device).expect("bash starts"))
            } else {
                let mut bash = Command::new("setsid");
                bash.arg("bash").args(caller).args(job).stderr(Stdio::null()).kill_on_drop(true);
                (None, bash.spawn().expect("bash starts"))
            };
            self.current[worker].store(run, Ordering::Relaxed);
            child.wait().await.expect("its status");
            sleep(Duration::from_millis(random.u64(0..50))).await;
        }
    }

    /// Kills, or stops and resumes, a process of a run or its whole job. Returns the fault's name, or `None` if the run
    /// has ended.
    async fn strike(&self, random: &mut fastrand::Rng, history: &Mutex<History>) -> Option<String> {
        // Everything is drawn first, so that a seed gives the same faults whatever processes exist.
        let (run, index, target) = (self.pick(random), random.usize(..), random.u8(0..4));
        let signal = [Signal::SIGKILL, Signal::SIGKILL, Signal::SIGSTOP, Signal::SIGTSTP][random.usize(0..4)];
        let a_while = Duration::from_millis(random.u64(30..1500));

        let (ours, others): (Vec<_>, Vec<_>) =
            Process::all_with(&self.marker(run)).into_iter().partition(|process| process.is_distlock());
        let is_job = target == 0;
        let (victim, name) = match target {
            0 => (*ours.first().filter(|process| process.leads_its_group())?, "the job".to_owned()),
            1 => (*others.first()?, "the command".to_owned()),
            _ => {
                let victim = ours[index.checked_rem(ours.len())?];
                (victim, format!("distlock {}", victim.command_line().split(' ').nth(1)?))
            }
        };
        let send = |signal| if is_job { victim.signal_group(signal) } else { victim.signal(signal) };
        let from = now();
        send(signal);
        if signal != Signal::SIGKILL {
            sleep(a_while).await;
            send(Signal::SIGCONT);
            if name.ends_with(RENEWER) {
                history.lock().unwrap().stopped.push((run, from..now() + 1));
            }
        }
        Some(format!("{from}: {signal} for {name} of run {run}"))
    }
}

impl Drop for Runs {
    fn drop(&mut self) {
        Process::kill_all_with(&format!("RECORD={}", self.record.display()));
    }
}

/// The lock servers, each behind a proxy.
struct Site {
    directory: PathBuf,
    servers: Vec<(RedisServer, Proxy)>,
}

impl Site {
    async fn start(count: usize) -> Self {
        static SITES: AtomicUsize = AtomicUsize::new(0);
        let number = SITES.fetch_add(1, Ordering::Relaxed);
        let name = format!("distlock-nemesis-{}-{number}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        let mut servers = Vec::new();
        for at in 0..count {
            // Losing leases would break mutual exclusion, and the server's default directory does not survive
            // a stop.
            let data = directory.join(at.to_string());
            create_dir_all(&data).expect("a directory");
            let data = data.to_str().expect("UTF-8");
            let server =
                RedisServer::start_with(&["--appendonly", "yes", "--appendfsync", "always", "--dir", data]);
            let proxy = Proxy::to(server.port()).await;
            servers.push((server, proxy));
        }
        Self { directory, servers }
    }

    /// Returns a plain URL for one server, and a Redlock URL for several.
    fn url(&self) -> String {
        let url = |(_, proxy): &(RedisServer, Proxy)| proxy.url();
        let hosts: Vec<_> =
            self.servers.iter().map(url).map(|url| url.replace("redis://", "").replace('/', "")).collect();
        match &*hosts {
            [host] => format!("redis://{host}/"),
            // The servers persist their leases, so no restart delay is needed.
            _ => format!("redlock://{}/?restart_delay=0", hosts.join(",")),
        }
    }

    /// Picks a random non-empty subset of the servers.
    fn some(&mut self, random: &mut fastrand::Rng) -> Vec<&mut (RedisServer, Proxy)> {
        let one = random.usize(0..self.servers.len());
        let servers = self.servers.iter_mut().enumerate();
        servers.filter(|(at, _)| *at == one || random.bool()).map(|(_, server)| server).collect()
    }

    /// Deletes the key on one server.
    async fn delete(&self, random: &mut fastrand::Rng) {
        let (server, _) = &self.servers[random.usize(0..self.servers.len())];
        server.command::<u8>(&["DEL", "lock:k"]).await;
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let _ = remove_dir_all(&self.directory);
    }
}

/// Injects one fault into the servers or their network, reverts it, and returns its name.
async fn disturb_servers(
    random: &mut fastrand::Rng,
    site: &mut Site,
    history: &Mutex<History>,
) -> &'static str {
    let a_while = Duration::from_millis(random.u64(30..1500));
    match random.u8(0..6) {
        0 => {
            let servers = site.some(random);
            for (server, _) in &servers {
                server.pause();
            }
            sleep(a_while).await;
            for (server, _) in &servers {
                server.resume();
            }
            "servers paused"
        }
        1 => {
            let mut servers = site.some(random);
            for (server, _) in &mut servers {
                server.stop();
            }
            sleep(a_while).await;
            for (server, _) in &mut servers {
                server.restart();
            }
            "servers killed and restarted"
        }
        2 => {
            site.some(random).iter().for_each(|(_, proxy)| proxy.cut());
            "connections cut"
        }
        3 => {
            let servers = site.some(random);
            for (_, proxy) in &servers {
                proxy.let_replies_flow(false);
            }
            sleep(a_while).await;
            for (_, proxy) in servers {
                proxy.cut();
                proxy.let_replies_flow(true);
            }
            "replies lost"
        }
        4 => {
            let servers = site.some(random);
            for (_, proxy) in &servers {
                proxy.lose_requests();
            }
            sleep(a_while).await;
            for (_, proxy) in &servers {
                proxy.let_requests_flow(true);
            }
            "servers cut off, which nobody is told"
        }
        _ => {
            let from = now();
            site.delete(random).await;
            // The holder notices at its next renewal, and its lease expires within one TTL.
            history.lock().unwrap().forget(from, TTL);
            "key deleted"
        }
    }
}

/// Records the periods in which the host did not schedule this thread in time, until `ends` is set.
fn watch_the_host(history: &Mutex<History>, ends: &AtomicBool) {
    while !ends.load(Ordering::Relaxed) {
        let (from, start) = (now(), Instant::now());
        thread::sleep(Duration::from_millis(5));
        if start.elapsed() > BUSY {
            history.lock().unwrap().forget(from, KILL_DELAY);
        }
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|number| number.parse().expect("a number"))
}

/// Three workers that compete for one key.
struct Soak {
    seed: u64,
    random: fastrand::Rng,
    workers: JoinSet<()>,
    runs: Arc<Runs>,
    faults: Vec<String>,
}

impl Soak {
    fn start(url: String, ttl: &'static str, directory: &TempDir) -> Self {
        let seed = number("DISTLOCK_SEED").unwrap_or_else(|| fastrand::u64(0..1_000_000));
        println!("DISTLOCK_SEED={seed}");
        let mut random = fastrand::Rng::with_seed(seed);
        let record = directory.path().join("record");
        let runs = Arc::new(Runs { url, ttl, record, current: Default::default() });
        let workers = (0..WORKERS).map(|worker| Arc::clone(&runs).work(worker, random.fork())).collect();
        Self { seed, random, workers, runs, faults: Vec::new() }
    }

    /// Asserts that no two commands have overlapped, except as `history` excuses it.
    async fn finish(mut self, history: &Mutex<History>) {
        // No fault may leave the key stuck.
        let latest = self.runs.latest();
        eventually(SOON, async || self.runs.latest() != latest).await;
        self.workers.shutdown().await;
        let (history, faults) = (history.lock().unwrap(), &self.faults);
        let ran = history.read(&self.runs.record);
        println!("{} commands, {} faults, {} excuses", ran.len(), faults.len(), history.forgotten.len());
        let found = judge(&ran, &history.forgotten);
        assert!(
            found.is_empty(),
            "commands overlapped with DISTLOCK_SEED={}: {found:#?} {faults:#?}",
            self.seed
        );
        assert!(ran.len() >= 2 && faults.len() >= 5, "{} commands, {} faults", ran.len(), faults.len());
    }
}

// No lease expires during this test, so nothing excuses an overlap, however busy the host is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_and_stopping_processes_brings_no_two_commands_together() {
    let directory = TempDir::new();
    let mut soak = Soak::start(crate::file::url(&directory), "10m", &directory);
    while soak.faults.len() < 25 {
        let latest = soak.runs.latest();
        if let Some(fault) = soak.runs.strike(&mut soak.random, &Mutex::default()).await {
            soak.faults.push(fault);
        } else {
            eventually(SOON, async || soak.runs.latest() != latest).await;
        }
        sleep(Duration::from_millis(soak.random.u64(0..200))).await;
    }
    soak.finish(&Mutex::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_nemesis_of_a_directory_brings_no_two_commands_together() {
    long_soak(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_nemesis_brings_no_two_commands_together_while_distlock_is_scheduled() {
    long_soak(Some(Site::start(1).await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_nemesis_of_a_quorum_brings_no_two_commands_together() {
    long_soak(Some(Site::start(3).await)).await;
}

/// Runs with a TTL that the faults can outlast, on these servers or else on a directory.
async fn long_soak(mut site: Option<Site>) {
    let (history, ends) = (Arc::<Mutex<History>>::default(), Arc::<AtomicBool>::default());
    let (seen, until) = (Arc::clone(&history), Arc::clone(&ends));
    let watch = thread::spawn(move || watch_the_host(&seen, &until));
    let directory = TempDir::new();
    let url = site.as_ref().map_or_else(|| crate::file::url(&directory), Site::url);
    let mut soak = Soak::start(url, "1s", &directory);
    let end = Instant::now() + Duration::from_secs(number("DISTLOCK_SECONDS").unwrap_or(60));
    while Instant::now() < end {
        sleep(Duration::from_millis(soak.random.u64(50..900))).await;
        let fault = match site.as_mut().filter(|_| soak.random.bool()) {
            Some(site) => {
                Some(format!("{}: {}", now(), disturb_servers(&mut soak.random, site, &history).await))
            }
            None => soak.runs.strike(&mut soak.random, &history).await,
        };
        soak.faults.extend(fault);
    }
    soak.finish(&history).await;
    ends.store(true, Ordering::Relaxed);
    watch.join().unwrap();
}
