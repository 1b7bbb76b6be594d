//! A contended load that reveals shifted replies as overlaps, repeated work or errors.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use distlock::{LockError, LockManager};
use test_support::{eventually, in_time};
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tracing::instrument::WithSubscriber;

use super::SOON;

const KEYS: usize = 7;
const TASKS_PER_KEY: usize = 6;
const HOLD: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Plain,
    /// The key's tasks race through a sequence of run-once jobs.
    Once,
    /// A permit is handed over by a message even within one runtime, so connections often publish to themselves.
    Semaphore,
}

impl Kind {
    pub(super) const ALL: &[Self] = &[Self::Plain, Self::Once, Self::Semaphore];

    fn permits(self) -> usize {
        if self == Self::Semaphore { 2 } else { 1 }
    }
}

#[derive(Default)]
struct Observed {
    holders: HashMap<String, usize>,
    completed: HashSet<String>,
    turns: usize,
    faults: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
enum Pace {
    Full,
    /// Only one task of each manager runs, for the same key. The full load would starve the test's own commands.
    Light,
    Ended,
}

pub(super) struct Contention {
    observed: Arc<Mutex<Observed>>,
    pace: watch::Sender<Pace>,
    tasks: JoinSet<()>,
}

impl Contention {
    /// Starts the tasks. The keys take turns at the `kinds`.
    pub(super) fn start(managers: &[LockManager; 2], kinds: &[Kind]) -> Self {
        let (observed, pace, mut tasks) = (Arc::default(), watch::Sender::new(Pace::Light), JoinSet::new());
        for (task, locks) in managers.iter().cycle().take(KEYS * TASKS_PER_KEY).enumerate() {
            let (key, always_runs) = (task / TASKS_PER_KEY, task < managers.len());
            let (locks, kind, observed, mut pace) =
                (locks.clone(), kinds[key % kinds.len()], Arc::clone(&observed), pace.subscribe());
            let contend = async move {
                let mut turn = 0;
                while pace
                    .wait_for(|pace| always_runs || *pace != Pace::Light)
                    .await
                    .is_ok_and(|pace| *pace != Pace::Ended)
                {
                    take_turn(&locks, key, turn, kind, &observed).await;
                    turn += 1;
                }
            };
            tasks.spawn(contend.with_current_subscriber());
        }
        Self { observed, pace, tasks }
    }

    /// Runs the full load for this many further turns, and fails at the first fault or without progress.
    pub(super) async fn run_for(&self, turns: usize) {
        self.pace.send_replace(Pace::Full);
        let start = self.turns_without_fault();
        for turn in start..start + turns {
            eventually(SOON, async || self.turns_without_fault() > turn).await;
        }
        self.pace.send_replace(Pace::Light);
    }

    pub(super) async fn end(mut self) {
        self.pace.send_replace(Pace::Ended);
        in_time(SOON, std::mem::take(&mut self.tasks).join_all()).await;
        self.turns_without_fault();
    }

    fn turns_without_fault(&self) -> usize {
        let faults = self.observed.lock().unwrap().faults.clone();
        assert!(faults.is_empty(), "{faults:#?}");
        self.observed.lock().unwrap().turns
    }
}

async fn take_turn(locks: &LockManager, key: usize, turn: usize, kind: Kind, observed: &Mutex<Observed>) {
    // Valkey 9.1 only tears the messages for long keys.
    let key = format!("{key:-<100}{}", if kind == Kind::Once { turn } else { 0 });
    let (request, work) =
        (locks.lock(&key).permits(kind.permits()).wait_forever(), work(&key, kind, observed));
    let ended = match kind {
        Kind::Once => request.once(SOON * 100).run_once(work).await,
        Kind::Plain | Kind::Semaphore => request.run(work).await,
    };
    match ended {
        Ok(_) | Err(LockError::AlreadyDone { .. }) => {}
        Err(error) => {
            observed.lock().unwrap().faults.push(format!("{error:?}"));
            sleep(SOON / 10).await;
        }
    }
}

async fn work(key: &str, kind: Kind, observed: &Mutex<Observed>) -> Result<(), ()> {
    {
        let mut observed = observed.lock().unwrap();
        *observed.holders.entry(key.to_owned()).or_default() += 1;
        if observed.holders[key] > kind.permits() {
            observed.faults.push(format!("too many holders of {key}"));
        }
        if kind == Kind::Once && !observed.completed.insert(key.to_owned()) {
            observed.faults.push(format!("repeated work of {key}"));
        }
        observed.turns += 1;
    }
    sleep(HOLD).await;
    *observed.lock().unwrap().holders.get_mut(key).unwrap() -= 1;
    Ok(())
}
