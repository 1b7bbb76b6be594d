//! The main thread. It starts a program's tasks, moves the clock when all of them are waiting, and checks what they leave
//! behind.

use std::collections::BTreeSet;

use distlock_core::{
    HolderKind, LockManager, MemoryStore,
    simulation::{InLane, records},
};

use super::{
    calls, clock,
    history::{self, Stage},
    log, network,
    plan::{FIRST_PROCESS, KEYS, Plan, SECOND_PROCESS, StoreKind},
    scheduler,
};

/// A longer time without progress means that only a heartbeat or a timeout ended a wait. A heartbeat takes at least
/// 1,020 ms, and polls and an election's backoff take at most 250 ms.
const LOST_WAKE_UP_MS: u64 = 900;

/// "Delays of readers and writers" in waiting.md: on Redis, the readers behind a writer that times out or is cancelled can
/// take 1.2 s to notice.
const DEPARTED_WRITER_MS: u64 = 1300;

pub(super) fn run(store: StoreKind, plan: &Plan) {
    log::trace(|| format!("{plan:#?}"));
    if store == StoreKind::Redis {
        scheduler::spawn(network::serve());
    }
    let memory = MemoryStore::new();
    let [first, second] = ["first", "second"].map(|label| {
        let builder = LockManager::builder().owner(label).ttl(plan.ttl);
        let builder = match store {
            StoreKind::Memory => builder.store(memory.clone()),
            StoreKind::Redis => builder.url("redis://server/"),
        };
        builder.build().expect("a manager")
    });
    let manager_of = |lane| if lane == SECOND_PROCESS { second.clone() } else { first.clone() };
    if plan.is_warm {
        for lane in plan.calls.iter().map(|call| call.lane).collect::<BTreeSet<_>>() {
            spawn_chore(lane, warm_up(lane, manager_of(lane)));
        }
        wait_for_tasks(store);
    }

    for &call in &plan.calls {
        history::with(|history| history.add(call));
        scheduler::spawn(InLane::new(call.lane, calls::play(call, manager_of(call.lane))));
    }
    if let Some(shutdown) = plan.shutdown {
        spawn_chore(FIRST_PROCESS[0], calls::shut_down(shutdown, first.clone()));
    }
    // Each spawn lets the new task run, so the tasks wait for the first round in order to start together.
    scheduler::set_preemptive(true);
    history::announce(|history| history.round += 1);
    wait_for_tasks(store);
    // Background releases are batched, and some wait 100 ms for the holder's own release.
    for ms in [1, 1, 200] {
        clock::advance(ms);
        clock::settle();
    }
    let rest_ms = history::with(|history| history.rest_of_delays_ms());
    if rest_ms > 0 {
        // The release that starts a delay can take a few steps of the clock to arrive.
        clock::advance(rest_ms + 200);
        clock::settle();
    }
    scheduler::set_preemptive(false);

    if !log::has_violation() {
        // A process that has exited never drops its objects.
        if plan.shutdown.is_none() {
            check_objects();
        }
        match store {
            StoreKind::Memory => spawn_chore(SECOND_PROCESS, check_memory_store(second.clone())),
            StoreKind::Redis => check_server(),
        }
        wait_for_tasks(store);
    }
    scheduler::spawn(InLane::new(SECOND_PROCESS, async move { drop((first, second)) }));
    scheduler::stop_all();
}

fn spawn_chore(lane: u64, chore: impl Future<Output = ()> + 'static) {
    history::with(|history| history.chores += 1);
    scheduler::spawn(InLane::new(lane, async move {
        chore.await;
        history::with(|history| history.chores -= 1);
    }));
}

/// Runs the tasks until all have ended, or until the first violation.
fn wait_for_tasks(store: StoreKind) {
    let mut idle_ms = 0;
    let mut progress = 0;
    loop {
        clock::settle();
        if history::with(|history| history.is_finished()) || log::has_violation() {
            return;
        }
        let latest = history::with(|history| history.progress);
        if latest != progress {
            progress = latest;
            idle_ms = 0;
        }
        let is_delay_documented = store == StoreKind::Redis
            && history::with(|history| history.are_readers_behind_a_departed_writer());
        if idle_ms >= if is_delay_documented { DEPARTED_WRITER_MS } else { LOST_WAKE_UP_MS } {
            let open = history::with(|history| history.describe_open());
            return log::violated(format!("lost wake-up or hang: no progress for {idle_ms} ms while {open}"));
        }
        let has_lingerers = history::with(|history| history.calls_in(Stage::Lingering).next().is_some());
        if has_lingerers && !history::with(|history| history.has_room_for_waiters()) {
            history::announce(|history| history.round += 1);
        } else {
            if history::with(|history| history.needs_event()) {
                history::announce(|history| history.events += 1);
            }
            let ms = if idle_ms < 5 { 1 } else { 45 };
            let is_delayed = history::with(|history| history.rest_of_delays_ms() > 0);
            clock::advance(ms);
            // Waiting for a lock delay is not idle. The first steps still count, so that the later ones are long.
            if idle_ms < 5 || !is_delayed {
                idle_ms += ms;
            }
        }
    }
}

async fn warm_up(lane: u64, manager: LockManager) {
    if let Err(error) = manager.lock(format!("warm-up:{lane}")).run(async {}).await {
        log::violated(format!("the warm-up failed: {error}"));
    }
}

fn check_objects() {
    for (_, kind, count) in records() {
        if count > 0 {
            log::violated(format!("left in memory after all calls have returned: {count} {kind}"));
        }
    }
}

async fn check_memory_store(manager: LockManager) {
    let mut has_record = false;
    for key in KEYS {
        match manager.inspect_all(key).await {
            Ok(holders) if holders.iter().all(|holder| holder.kind == HolderKind::Done) => {
                has_record |= !holders.is_empty();
            }
            left => log::violated(format!("left locked after all calls have returned: {left:?}")),
        }
    }
    check_record(has_record);
}

/// Reads the server's keys directly, because `inspect_all` would take more commands than the whole program.
fn check_server() {
    let mut has_record = false;
    for name in network::keys() {
        // The letter after the separator is the kind of an auxiliary key.
        match name.split_once('\x1f').and_then(|(_, suffix)| suffix.chars().next()) {
            Some('d') => has_record = true,
            // A fencing counter is meant to outlive its lock.
            Some('f') => {}
            _ => log::violated(format!("left on the server after all calls have returned: {name:?}")),
        }
    }
    check_record(has_record);
}

fn check_record(has_record: bool) {
    history::with(|history| {
        if has_record && !history.may_have_record {
            log::violated("there is a completion record, but no work has succeeded");
        } else if !has_record && history.must_have_record {
            log::violated("the work has succeeded, but there is no completion record");
        }
    });
}
