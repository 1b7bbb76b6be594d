//! Clients of a quorum in virtual time, while its nodes crash, and messages are lost, slow and doubled.
//!
//! The code of the quorum is the real one. The nodes keep their locks in memory.

use std::{
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use distlock_core::{HolderId, LockManager, LostReason, QuorumStore};
use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    judge::{Held, judge},
    schedules::{Choice, Report, Sums, run_all},
};

mod nodes;

use nodes::{LONGEST_DELAY, Node, PATIENCE, TTL, World};

const CLIENTS: usize = 3;

/// What happens in a schedule, apart from what happens to messages in all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node that restarts has lost its data.
    DataLost,
    /// It grants locks at once, and not after a ttl.
    GrantsAtOnce,
    /// All nodes go down and come back together.
    AllAtOnce,
    /// All clocks step back when a node restarts.
    ClocksStepBack,
    /// Leases last through the restarts of several nodes.
    LongLeases,
    /// A third party breaks the lock of whichever holder it sees.
    Breaks,
}

/// Schedules with the same faults.
pub struct Kind {
    pub name: &'static str,
    faults: &'static [Fault],
    /// Some schedule breaks this promise: schedules that cannot find a fault prove nothing.
    breaks: Option<&'static str>,
    /// What happens in some schedule.
    shows: &'static [&'static str],
}

const HEALS: &str = "heals";
const TOLD: &str = "holders that learned of their break";

/// All kinds of schedules.
pub const KINDS: [Kind; 9] = {
    use Fault::{AllAtOnce, Breaks, ClocksStepBack, DataLost, GrantsAtOnce, LongLeases};
    const fn harmless(name: &'static str, faults: &'static [Fault], shows: &'static [&'static str]) -> Kind {
        Kind { name, faults, breaks: None, shows }
    }
    const fn harm(name: &'static str, faults: &'static [Fault], breaks: &'static str) -> Kind {
        Kind { name, faults, breaks: Some(breaks), shows: &[] }
    }
    [
        harmless("nodes keep their data", &[], &[]),
        harmless("nodes keep their data, and clocks step back", &[ClocksStepBack], &[]),
        harmless("one node at a time loses its data", &[DataLost], &[]),
        harmless("all nodes lose their data at once", &[DataLost, AllAtOnce], &[]),
        harmless("leases are healed", &[DataLost, LongLeases], &[HEALS]),
        harmless("locks are broken", &[Breaks, LongLeases], &[HEALS, TOLD]),
        harmless("locks are broken, and nodes lose their data", &[Breaks, DataLost, LongLeases], &[TOLD]),
        harm("nodes without data grant at once", &[DataLost, AllAtOnce, GrantsAtOnce], "two holders"),
        harm("clocks step back, and data is lost", &[DataLost, AllAtOnce, ClocksStepBack], "a token"),
    ]
};

impl Kind {
    /// Runs schedules of this kind. Answers what is wrong with them, if anything is.
    ///
    /// Those with long leases take four times as long, so that there are fewer of them. Those that do harm end
    /// with the first that does.
    #[must_use]
    pub fn run(&self, choice: &Choice) -> (Sums, Option<String>) {
        let mut choice = *choice;
        if self.faults.contains(&Fault::LongLeases) {
            choice.seeds = choice.seeds.div_ceil(4);
        }
        let Some(promise) = self.breaks else {
            let sums = run_all(&choice, |seed, _| schedule(seed, self.faults));
            let missing = |what: &&&str| sums.counts.get(**what).is_none_or(|count| *count == 0);
            let missing = self.shows.iter().find(missing).map(|what| format!("there were no {what}"));
            let failed = || format!("a promise was broken with the seeds {:?}", sums.failed);
            let fault = if sums.failed.is_empty() { missing } else { Some(failed()) };
            return (sums, fault);
        };
        let (seeds, keep_going) = (choice.seeds.saturating_mul(10), false);
        let sums = run_all(&Choice { seeds, keep_going, ..choice }, |seed, _| {
            let mut report = schedule(seed, self.faults);
            report.violations.retain(|found| found.starts_with(promise));
            report
        });
        let fault = sums.failed.is_empty().then(|| "no schedule did harm".to_owned());
        (sums, fault)
    }
}

/// One grant. All times are in microseconds since the beginning of the schedule.
struct Grant {
    token: u64,
    from: u64,
    to: u64,
    is_told: bool,
}

struct Break {
    holder: HolderId,
    asked: u64,
    /// When a majority had answered.
    done: Option<u64>,
}

/// What all clients have seen.
#[derive(Default)]
struct Seen {
    grants: Vec<Grant>,
    breaks: Vec<Break>,
    violations: Vec<String>,
}

/// Runs one schedule, with three nodes or five as its seed decides.
fn schedule(seed: u64, faults: &'static [Fault]) -> Report {
    // Makes the jitter of the library repeatable.
    fastrand::seed(seed);
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(async {
        let world = World::new(seed, faults);
        let nodes: Vec<_> =
            (0..if seed.is_multiple_of(2) { 3 } else { 5 }).map(|_| Node::new(&world)).collect();
        let manager = || {
            let named = nodes.iter().enumerate().map(|(at, node)| (format!("n{at}"), node.for_client()));
            let quorum = QuorumStore::with_clock(named, world.wall_clock()).expect("a quorum");
            LockManager::builder().store(quorum).ttl(TTL).build().expect("a manager")
        };
        let (seen, mut tasks) = (Arc::<Mutex<Seen>>::default(), JoinSet::new());
        for _ in 0..CLIENTS {
            tasks.spawn(take_locks(manager(), Arc::clone(&world), Arc::clone(&seen)));
        }
        if faults.contains(&Fault::Breaks) {
            tasks.spawn(break_locks(manager(), Arc::clone(&world), Arc::clone(&seen)));
        }
        let lasts = if faults.contains(&Fault::LongLeases) { 3_000_000 } else { 400_000 };
        while world.now() < lasts {
            sleep(world.a_while(5, 200)).await;
            let one = usize::try_from(world.between(0, nodes.len() as u64 - 1)).expect("few nodes");
            let struck = if faults.contains(&Fault::AllAtOnce) { &nodes[..] } else { &nodes[one..=one] };
            struck.iter().for_each(Node::crash);
            sleep(world.a_while(1, 200)).await;
            world.step_clocks();
            struck.iter().for_each(Node::restart);
            if faults.contains(&Fault::DataLost) {
                // At most a minority loses its data within a ttl.
                sleep(TTL * 2).await;
            }
        }
        world.at_peace.store(true, Ordering::Relaxed);
        tasks.join_all().await;
        let seen = std::mem::take(&mut *seen.lock().unwrap());
        report(seen, &world)
    })
}

fn report(Seen { grants, breaks, mut violations }: Seen, world: &World) -> Report {
    let (mut held, mut told) = (Vec::new(), 0);
    let granted = world.granted.lock().unwrap();
    for &Grant { token, from, to, is_told } in &grants {
        let of_grant: Vec<_> = breaks.iter().filter(|one| granted.contains(&(token, one.holder))).collect();
        // The latest renewal that can succeed is sent before the break is done.
        let ends = of_grant.iter().filter_map(|one| Some(one.done?.max(from) + micros(TTL))).min();
        if ends.is_some_and(|end| to > end) {
            violations.push(format!("the lease with token {token} has outlasted its break"));
        }
        told += u64::from(is_told && !of_grant.is_empty());
        // A broken holder runs on beside others until its next renewal. A grant and its break can pass each
        // other on the network, with one server too.
        let to = of_grant.iter().map(|one| one.asked).fold(to, u64::min);
        if of_grant.is_empty() || to > from {
            held.push(Held { key: 0, token, asked: from, leased: from, from, to });
        }
    }
    if world.heals_broken.load(Ordering::Relaxed) {
        violations.push("a node has taken a lease again that it was told to break".to_owned());
    }
    violations.extend(judge(&held, &[]).into_iter().map(|found| found.text));
    let heals = world.heals.load(Ordering::Relaxed);
    let counts = vec![("grants", grants.len() as u64), (HEALS, heals), (TOLD, told)];
    Report { violations, counts, ..Report::default() }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Breaks the lock of whichever holder it sees, until the faults stop.
async fn break_locks(locks: LockManager, world: Arc<World>, seen: Arc<Mutex<Seen>>) {
    while !world.at_peace.load(Ordering::Relaxed) {
        sleep(world.a_while(5, 400)).await;
        let Ok(Some(found)) = locks.inspect("k").await else { continue };
        // Nobody can be broken where the nodes are divided.
        let Some(holder) = found.id() else { continue };
        let at = {
            let breaks = &mut seen.lock().unwrap().breaks;
            breaks.push(Break { holder, asked: world.now(), done: None });
            breaks.len() - 1
        };
        if locks.break_lock(&found).await.is_ok() {
            seen.lock().unwrap().breaks[at].done = Some(world.now());
        }
    }
}

/// Takes the lock again and again until the faults stop, then once more.
async fn take_locks(locks: LockManager, world: Arc<World>, seen: Arc<Mutex<Seen>>) {
    let longest = if world.faults.contains(&Fault::LongLeases) { 4000 } else { 400 };
    while !world.at_peace.load(Ordering::Relaxed) {
        let patience = world.a_while(1, 600);
        // A caller that may give up at any time.
        let acquired = timeout(patience, locks.lock("k").fenced().wait(TTL * 4).acquire()).await;
        let Ok(Ok(guard)) = acquired else { continue };
        let (from, token) = (world.now(), guard.fencing_token().expect("a token").value());
        let lost = timeout(world.a_while(0, longest), guard.lost()).await.ok();
        let grant = Grant { token, from, to: world.now(), is_told: lost == Some(LostReason::NotOwner) };
        seen.lock().unwrap().grants.push(grant);
        let is_broken = || {
            let (seen, granted) = (seen.lock().unwrap(), world.granted.lock().unwrap());
            seen.breaks.iter().any(|one| one.done.is_some() && granted.contains(&(token, one.holder)))
        };
        if lost.is_none() && is_broken() && guard.renew().await.is_ok() {
            seen.lock().unwrap().violations.push(format!("the broken lease with token {token} was renewed"));
        }
        if world.between(0, 1) == 0 {
            let _ = timeout(patience, guard.release()).await;
        }
    }
    // By then all messages have arrived, and every lease of a client that gave up has ended.
    sleep(LONGEST_DELAY * 2 + PATIENCE + TTL).await;
    match locks.lock("k").fenced().wait(Duration::from_secs(5)).acquire().await {
        Ok(guard) => _ = guard.release().await,
        Err(error) => seen.lock().unwrap().violations.push(format!("no progress after the faults: {error}")),
    }
}
