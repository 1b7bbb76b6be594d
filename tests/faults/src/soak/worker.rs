//! A worker process of a soak: tasks that take locks, work while they hold them, and note what happened.

use std::{
    io::Read,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use distlock::LockManager;
use tokio::time::{sleep, timeout};

use super::{
    calls::{Call, Kind},
    load::Load,
    record::Log,
};
use crate::{Outcome, chance::Chance};

/// How many tasks of a worker make each kind of call. Tasks of one process share a wait queue, so most kinds have
/// several.
fn kinds_of_tasks(load: Load) -> Vec<Kind> {
    let mut counts = vec![(Kind::OneKey, 4), (Kind::SeveralKeys, 1), (Kind::Lead, 1)];
    if !load.is_quorum {
        counts.extend([(Kind::Once, 2), (Kind::Replay, 3), (Kind::FewPermits, 2)]);
        // Together, the workers have more of these tasks than there are permits.
        counts.push((Kind::ManyPermits, 26));
        counts.extend([(Kind::Reader, 2), (Kind::Writer, 1)]);
    }
    counts.into_iter().flat_map(|(kind, count)| vec![kind; count]).collect()
}

/// Returns the command with which `program` runs [`work`].
pub(super) fn command(program: &Path, url: &str, record: &Path, seed: u64, load: Load) -> Command {
    let mut command = Command::new(program);
    command.arg("worker");
    Worker::configure(&mut command, url, record, seed, load);
    command
}

/// Works until the standard input ends. The words are a URL, the path of the record, a seed and a load.
///
/// # Errors
/// The record cannot be written, or a word is missing.
pub async fn work(words: &[String]) -> Outcome<()> {
    Worker::from_words(words)?.run().await
}

/// What the tasks of a worker share.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) locks: LockManager,
    pub(super) log: Arc<Log>,
    pub(super) seed: u64,
    pub(super) load: Load,
}

impl Worker {
    /// Gives a command the arguments and the standard input of a worker.
    pub(super) fn configure(command: &mut Command, url: &str, record: &Path, seed: u64, load: Load) {
        command.arg(url).arg(record).arg(seed.to_string()).args(load.to_words()).stdin(Stdio::piped());
    }

    /// The reverse of [`configure`](Self::configure).
    pub(super) fn from_words(words: &[String]) -> Outcome<Self> {
        let [url, record, numbers @ ..] = words else { return Err("a URL and a record are missing".into()) };
        let numbers: Vec<u64> = numbers.iter().map(|word| word.parse()).collect::<Result<_, _>>()?;
        let (&seed, numbers) = numbers.split_first().ok_or("the seed is missing")?;
        let load = Load::from_numbers(numbers).ok_or("the load is incomplete")?;
        let (locks, log) = (LockManager::builder().url(url).build()?, Log::open(Path::new(record))?);
        Ok(Self { locks, log: Arc::new(log), seed, load })
    }

    /// Works until the standard input ends.
    pub(super) async fn run(&self) -> Outcome<()> {
        let is_over = Arc::new(AtomicBool::new(false));
        let mut tasks = tokio::task::JoinSet::new();
        for (task, kind) in (0..).zip(kinds_of_tasks(self.load)) {
            let (Self { locks, log, seed, load }, is_over) = (self.clone(), Arc::clone(&is_over));
            tasks.spawn(async move {
                take_locks(&locks, &is_over, &log, Chance::new(seed, task), load, kind).await
            });
        }
        tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new())).await??;
        is_over.store(true, Ordering::Relaxed);
        for result in tasks.join_all().await {
            result?;
        }
        // The release of an acquire that was never answered is tried for a minute.
        let _ = timeout(Duration::from_secs(3), self.locks.shutdown()).await;
        Ok(())
    }
}

async fn take_locks(
    locks: &LockManager,
    is_over: &AtomicBool,
    log: &Arc<Log>,
    mut chance: Chance,
    load: Load,
    kind: Kind,
) -> std::io::Result<()> {
    // Most calls with `once` return immediately, and would use up the CPU without a longer pause.
    let longest_pause = if matches!(kind, Kind::Once | Kind::Replay) { 100 } else { 5 };
    while !is_over.load(Ordering::Relaxed) {
        Call::new(locks, log, load, &mut chance).make(kind, &mut chance).await?;
        sleep(Duration::from_millis(chance.below(longest_pause))).await;
    }
    Ok(())
}
