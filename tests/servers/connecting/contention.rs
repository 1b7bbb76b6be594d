//! A contended load that reveals shifted replies as overlaps, repeated work or errors.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use distlock::{LockError, LockManager};
use test_support::{eventually, in_time};
use tokio::{task::JoinSet, time::sleep};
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
    is_ending: bool,
}

pub(super) struct Contention {
    observed: Arc<Mutex<Observed>>,
    tasks: JoinSet<()>,
}

impl Contention {
    /// Starts the tasks. The keys take turns at the `kinds`.
    pub(super) fn start(managers: &[LockManager; 2], kinds: &[Kind]) -> Self {
        let (observed, mut tasks) = (Arc::default(), JoinSet::new());
        for key in 0..KEYS {
            for locks in managers.iter().cycle().take(TASKS_PER_KEY) {
                tasks.spawn(
                    contend(locks.clone(), key, kinds[key % kinds.len()], Arc::clone(&observed))
                        .with_current_subscriber(),
                );
            }
        }
        Self { observed, tasks }
    }

    /// Waits for this many further turns, and fails at the first fault.
    pub(super) async fn run_for(&self, turns: usize) {
        let goal = self.turns_without_fault() + turns;
        eventually(SOON * 3, async || self.turns_without_fault() >= goal).await;
    }

    pub(super) async fn end(mut self) {
        self.observed.lock().unwrap().is_ending = true;
        in_time(SOON, std::mem::take(&mut self.tasks).join_all()).await;
        self.turns_without_fault();
    }

    fn turns_without_fault(&self) -> usize {
        let faults = self.observed.lock().unwrap().faults.clone();
        assert!(faults.is_empty(), "{faults:#?}");
        self.observed.lock().unwrap().turns
    }
}

async fn contend(locks: LockManager, key: usize, kind: Kind, observed: Arc<Mutex<Observed>>) {
    for job in (0..usize::MAX).take_while(|_| !observed.lock().unwrap().is_ending) {
        // Valkey 9.1 only tears the messages for long keys.
        let key = format!("{key:-<100}{}", if kind == Kind::Once { job } else { 0 });
        let (request, work) =
            (locks.lock(&key).permits(kind.permits()).wait_forever(), work(&key, kind, &observed));
        let ended = if kind == Kind::Once {
            request.once(SOON * 100).run_once(work).await
        } else {
            request.run(work).await
        };
        match ended {
            Ok(_) | Err(LockError::AlreadyDone { .. }) => {}
            Err(error) => return observed.lock().unwrap().faults.push(format!("{error:?}")),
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
