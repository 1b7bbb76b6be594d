//! Several processes of distlock, one Redis server and the network between them, in virtual time.
//!
//! The client is the real one: distlock-core, redis-rs's multiplexed connection, and the scripts that they
//! send. The server runs these scripts in Lua 5.1. Chance, clocks, tasks and connections come from one seed,
//! so that a schedule that has failed can be run again, step by step.
//!
//! From the bottom up:
//! - [`server`] is the server.
//! - [`network`] carries bytes, and has the server's clock and faults.
//! - [`hosts`] are the hosts with their processes and lanes.
//! - [`plan`] draws a schedule: calls and faults.
//! - [`history`] notes what happens, and `bounds` judges how long it took.
//! - `calls` makes the calls of the processes, and [`play`] runs a schedule.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc, sync::Once, time::Duration};

use distlock_core::{
    LockManager,
    simulation::{InLane, live_in, records},
};
use tokio::{
    runtime::{Builder, Runtime},
    task::JoinHandle,
    time::sleep,
};

use crate::{judge, schedules::Report};

mod bounds;
mod calls;
pub mod history;
pub mod hosts;
pub mod network;
pub mod plan;
pub mod server;

use calls::make_calls;
use history::{BLOCKER, History};
use hosts::{FORKED, Hosts, PLANNED};
use network::{HostEvent, Network};
use plan::{Fault, Kinds, Plan, seconds};

/// The regression seeds, and what each exercises. A seed keeps its plan as long as `Plan::draw` is unchanged.
///
/// - 48, 53: a waiter moves to another runtime.
/// - 115: a request panics while another waiter is next in its runtime.
/// - 525: a release nominates a local waiter that arrived just after the first in the queue.
/// - 720: a resent command arrives after its lease's release.
/// - 1135: a late hand-over message reaches a call that has changed runtimes.
/// - 1294: a waiter's release panics.
/// - 1741: the release for a late hand-over message races with the caller's own.
/// - 3593: a process loses three connections in a row while the server is out of memory.
/// - 3876: a former waiter with `at_least` ends while the server is down.
/// - 6244: a function blocks its thread past its lease, amid half-closed connections and a read-only server.
/// - 7274: managers shut down, some repeatedly, while their first calls begin.
/// - 7713: with permits, a former waiter with `at_least` ends without a connection.
/// - 9484: an acquire is delayed until after the keeper has shortened its lease for `at_least`.
/// - 48471: with permits, a release finds a local waiter that has just been handed another permit.
/// - 202962: a waiter sends a request while the server rejects the wait queues.
/// - 402643: a second release overtakes a call's own, which only shortens the lease.
/// - 409609: the same, for a waiter that is granted the key both by its request and by a release.
/// - 707284: with permits, two leases expire while two calls wait.
/// - 1000215: the request of a cancelled waiter panics.
/// - 1008204: an acquire is sent twice, and gets no reply either time.
/// - 4009290: a polling acquire finds an earlier hand-over to its owner.
/// - 4023387: a fenced hand-over's message arrives after a later hand-over to the same owner.
/// - 7010958: a request arrives after its waiter has left the queue.
/// - 8011578: the late request of a skipped waiter acquires the key.
/// - 33000885: a request arrives after a newer one and its release.
/// - 34066043: an owner gets a new lease after one that it never used.
/// - 39042095: as 9484, but the caller's own release shortens the lease.
/// - 41025783: a read-only server rejects the request of a queued waiter.
/// - 72011459: a key is handed to a cancelled waiter, and the server stalls during its release.
/// - 19: a guard with `once` is released after its function was cancelled.
/// - 104: a call is dropped before its completion record is stored, while another call waits.
/// - 1799145441023: with `--unfair`, a release that is no longer polled outlasts a shutdown.
/// - 1799200000732, 1799200000789: a shutdown releases a guard that is still in use, and its key is kept for a while.
/// - 1799162679006: a call sleeps through a pause for late records, and is then cancelled.
pub const ONCE_BROKEN: [u64; 36] = [
    48,
    53,
    115,
    525,
    720,
    1135,
    1294,
    1741,
    3593,
    3876,
    6244,
    7274,
    7713,
    9484,
    48_471,
    202_962,
    402_643,
    409_609,
    707_284,
    1_000_215,
    1_008_204,
    4_009_290,
    4_023_387,
    7_010_958,
    8_011_578,
    33_000_885,
    34_066_043,
    39_042_095,
    41_025_783,
    72_011_459,
    19,
    104,
    1_799_145_441_023,
    1_799_200_000_732,
    1_799_200_000_789,
    1_799_162_679_006,
];

/// How many of the regression seeds, from the first, were recorded without lock delays. A delay would move their calls
/// away from their faults, so they get none. Add new seeds at the end.
const RECORDED_WITHOUT_DELAYS: usize = 30;

/// The counter of calls whose function was cancelled with a lock delay.
pub const LOCK_DELAYS: &str = "lock delays";

/// The counter of readers that were granted a key while another reader held it.
pub const READER_OVERLAPS: &str = "overlaps of readers";

/// How long after the faults every call has to be served, in s.
const SERVED_WITHIN: u64 = 180;

thread_local! {
    static PANICS: RefCell<Vec<String>> = RefCell::default();
}

/// Notes panics in place of printing them.
fn note_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if tokio::runtime::Handle::try_current().is_ok() {
                PANICS.with_borrow_mut(|panics| panics.push(panic.to_string()));
            } else {
                before(panic);
            }
        }));
    });
}

/// Runs the schedule of a seed, with these kinds of locks.
#[must_use]
pub fn schedule(seed: u64, kinds: Kinds, in_words: bool) -> Report {
    let plan = Plan::draw(seed).with(kinds);
    let has_delays = !ONCE_BROKEN[..RECORDED_WITHOUT_DELAYS].contains(&seed);
    let history = play(&if has_delays { plan.with_lock_delays() } else { plan }, in_words);
    Report {
        counts: vec![
            ("acquisitions", history.calls.len() as u64),
            ("grants", history.calls.iter().filter(|call| call.granted.is_some()).count() as u64),
            ("replays", history.skips.iter().filter(|skip| skip.replayed.is_some()).count() as u64),
            ("late records", history.late_records),
            (READER_OVERLAPS, history.reader_overlaps),
            ("leases passed on", history.leases_passed_on()),
            (LOCK_DELAYS, history.lock_delays()),
            ("faults", (history.plan.faults.len() + history.plan.stops.len()) as u64),
            ("commands", history.commands),
            ("s of virtual time", history.now() / 1_000_000),
        ],
        longest: bounds::of(&history).map(|bound| (bound.what, bound.longest)).collect(),
        violations: history.violations,
        lines: history.lines.unwrap_or_default(),
    }
}

/// Runs a schedule, and judges it.
///
/// # Panics
/// If tokio's runtime cannot be made.
#[must_use]
pub fn play(plan: &Plan, in_words: bool) -> History {
    note_panics();
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime");
    let network = {
        let _inside = runtime.enter();
        Network::new(plan, in_words)
    };
    let hosts = Rc::new(Hosts::new(plan, network.clone()));
    live_in(Rc::clone(&hosts) as Rc<_>, || run_in(runtime, plan, &network, &hosts));
    let mut net = network.lock();
    let unknown = std::mem::take(&mut net.server.core.unknown);
    let history = &mut net.history;
    for panic in PANICS.take().into_iter().filter(|panic| !panic.contains(PLANNED)) {
        history.violated(format!("a task has panicked: {panic}"));
    }
    bounds::judge(history);
    let (readers, writers) = (history.held_by_readers(), history.held());
    let overlaps = [judge::judge(&writers, &[]), judge::judge_readers(&readers, &writers, &[])].concat();
    let overlaps = overlaps.into_iter().map(|found| found.text);
    for found in overlaps.chain(history.judge_once()).chain(history.judge_waiting()) {
        history.violated(found);
    }
    for name in unknown {
        history.violated(format!("the server of the simulation does not know {name}"));
    }
    net.history.clone()
}

fn run_in(runtime: Runtime, plan: &Plan, network: &Network, hosts: &Rc<Hosts>) {
    let managers: Vec<_> = (1..=plan.lanes.len()).map(|process| manager(plan, process)).collect();
    runtime.block_on(async {
        let mut tasks = Vec::new();
        for (process, lane, calls) in &plan.tasks {
            let manager = managers[*process as usize - 1].clone();
            let lanes = hosts.lanes_of(*process);
            let other = lanes.iter().copied().find(|other| *other != lanes[*lane]);
            let task = make_calls(network.clone(), manager, (*process, *lane), other, calls.clone());
            tasks.push((*process, tokio::spawn(InLane::new(lanes[*lane], task))));
        }
        let mut shut_down = BTreeSet::new();
        for &(at, ref fault) in &plan.faults {
            let Fault::ShutDown { process } = *fault else { continue };
            if !shut_down.insert(process) {
                // It would not wait for the bodies, which are the first one's.
                continue;
            }
            let (manager, network) = (managers[process as usize - 1].clone(), network.clone());
            let shut_down = async move {
                sleep(Duration::from_micros(at)).await;
                network.lock().history.gives_up(process);
                manager.shutdown().await;
                network.lock().shut_down(process);
            };
            tasks.push((process, tokio::spawn(InLane::new(hosts.lanes_of(process)[0], shut_down))));
        }
        let work = network.work(|event| match event {
            HostEvent::Fault(number) => hosts.begin(&plan.faults[number].1),
            event => hosts.resume(&event),
        });
        tokio::select! {
            biased;
            () = work => {}
            () = end(network, &tasks) => {}
        }
        network.lock().history.end();
    });
    drop(managers);
    drop(runtime);
}

/// The manager of a process. Its label is not the process id, which no two runs share. A child has that of
/// its parent.
fn manager(plan: &Plan, process: usize) -> LockManager {
    let process = if plan.forks && process == FORKED as usize { 1 } else { process };
    let builder = LockManager::builder().url("redis://server/").owner(format!("process-{process}"));
    builder.build().expect("a manager")
}

/// Waits for the calls, and looks at what they have left.
async fn end(network: &Network, tasks: &[(u32, JoinHandle<()>)]) {
    loop {
        sleep(Duration::from_millis(100)).await;
        let history = &mut network.lock().history;
        let is_done =
            |(process, task): &(u32, JoinHandle<()>)| task.is_finished() || history.is_gone(*process);
        if tasks.iter().all(is_done) {
            break;
        }
        if history.now() > history.calm_from + seconds(SERVED_WITHIN) {
            let open = history.calls.iter().enumerate();
            let open = open.filter(|(_, call)| call.returned.is_none() && !history.is_gone(call.process));
            let open: Vec<_> = open.map(|(id, _)| id).collect();
            history.violated(format!("the calls {open:?} are not served"));
            return;
        }
    }
    let (plan, calm, longest_delay) = {
        let history = &network.lock().history;
        (history.plan.clone(), history.calm_from.saturating_sub(history.now()), history.longest_lock_delay())
    };
    let longest_ttl = plan.ttls().max().unwrap_or(0) * 1000;
    // Perhaps only now, when all calls have ended.
    // A shutdown during an outage leaves entries of wait queues to lapse.
    let has_lost_one =
        plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::Kill { .. } | Fault::ShutDown { .. }));
    let lapses = if has_lost_one { longest_ttl + seconds(15) } else { seconds(5) };
    // A lock delay gets as much time for its release as the longest `at_least` does.
    let lapses = lapses.max(longest_delay + seconds(2));
    sleep(Duration::from_micros(calm + lapses)).await;
    if !plan.leaves_leases() {
        let is_permit = |name: &[u8]| name.windows(2).any(|pair| pair == [0x1f, b'p']);
        nothing_is_left(network, |name| !name.contains(&0x1f) || is_permit(name));
    }
    // A lease that was granted late lapses, and so does what is left of a queue without waiters.
    sleep(Duration::from_micros(longest_ttl + seconds(7))).await;
    // Fencing counters, and notes of done work.
    let lasts = |name: &[u8]| {
        let kind = name.split(|byte| *byte == 0x1f).nth(1).and_then(<[u8]>::first);
        matches!(kind, Some(b'f' | b'd'))
    };
    nothing_is_left(network, |name| !lasts(name));
    let history = &mut network.lock().history;
    for (process, kind, count) in records() {
        if count != 0 && !history.is_gone(process) {
            history.violated(format!("left in the memory of process {process}: {count} {kind}"));
        }
    }
}

/// No key of the server is left that `matters`.
fn nothing_is_left(network: &Network, matters: impl Fn(&[u8]) -> bool) {
    let mut net = network.lock();
    let data = &net.server.core.data;
    let left = data.keys().filter(|name| matters(name) && data.owner_of(name).as_deref() != Some(BLOCKER));
    let names: Vec<_> = left.map(|name| String::from_utf8_lossy(name).replace('\u{1f}', "|")).collect();
    if !names.is_empty() {
        net.history.violated(format!("left on the server: {names:?}"));
    }
}
