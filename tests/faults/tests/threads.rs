//! Small programs with thread switches at each mutex and atomic.

use std::{collections::BTreeSet, thread};

use faults::{
    schedules::Report,
    threads::{
        plan::StoreKind::{self, Memory, Redis},
        schedule,
    },
};

#[track_caller]
fn passes(store: StoreKind, program: u64, seed: u64) -> Report {
    let report = schedule(store, program, seed, false);
    let store = format!("{store:?}").to_lowercase();
    assert!(
        report.violations.is_empty(),
        "`faults threads {store} --program {program} --from {seed} --seeds 1 --trace`: {:#?}",
        report.violations
    );
    report
}

/// Runs the program of each seed below `seeds`, and checks that they have exercised everything that is counted.
#[track_caller]
fn programs_pass(store: StoreKind, seeds: u64) {
    let counts = (0..seeds).flat_map(|seed| passes(store, seed, seed).counts);
    let mut seen: BTreeSet<_> = counts.filter(|(_, count)| *count > 0).map(|(what, _)| what).collect();
    // Few programs cancel a running function, so those have their own test.
    seen.remove("lock delays");
    let expected = [
        "cancellations",
        "completions",
        "fencing tokens",
        "grants",
        "shutdowns",
        "terms",
        "thread switches within a poll",
    ];
    assert_eq!(seen, expected.into());
}

/// Runs a program with a seed that exposes a race. A change to the core shifts that seed's thread switches, so this also runs
/// the same program with other seeds.
#[track_caller]
fn race_is_absent(store: StoreKind, program: u64, seed: u64) {
    passes(store, program, seed);
    for other_seed in 0..if store == Memory { 400 } else { 60 } {
        passes(store, program, other_seed);
    }
}

#[test]
fn seeded_programs_pass_in_memory() {
    programs_pass(Memory, 1000);
}

#[test]
fn seeded_programs_pass_on_redis() {
    programs_pass(Redis, 150);
}

#[test]
fn a_cancelled_function_keeps_its_key_for_the_lock_delay() {
    for store in [Memory, Redis] {
        let runs = [179, 213].into_iter().flat_map(|program| (0..30).map(move |seed| (program, seed)));
        let counts = runs.flat_map(|(program, seed)| passes(store, program, seed).counts);
        let delays: u64 = counts.filter(|(what, _)| *what == "lock delays").map(|(_, count)| count).sum();
        assert!(delays > 0, "{store:?}: no function was cancelled");
    }
}

#[test]
fn a_seed_replays_its_thread_switches_exactly() {
    for store in [Memory, Redis] {
        for seed in 0..12 {
            let trace = schedule(store, seed, seed, true).lines;
            assert!(trace.iter().any(|line| line.contains("keeper")), "the trace has the core's steps");
            // Unlike this thread, a new one has no state from earlier schedules.
            let replay = thread::spawn(move || schedule(store, seed, seed, true).lines).join().unwrap();
            let difference = trace.iter().zip(&replay).find(|(first, second)| first != second);
            assert_eq!((difference, trace.len()), (None, replay.len()), "{store:?}, seed {seed}");
            assert_ne!(trace, schedule(store, seed, seed + 1, true).lines, "another seed has other switches");
        }
    }
}

#[test]
fn a_call_without_wait_does_not_panic_while_the_last_waiter_leaves() {
    race_is_absent(Memory, 566, 566);
}

#[test]
fn a_call_that_starts_as_a_drain_ends_is_neither_cancelled_nor_left_locked() {
    passes(Memory, 26, 154);
    race_is_absent(Memory, 26, 26);
}

#[test]
fn a_shutdown_waits_for_a_release_that_is_starting() {
    race_is_absent(Memory, 421, 1168);
}

#[test]
fn a_shutdown_notices_the_end_of_the_last_call() {
    race_is_absent(Memory, 1099, 1099);
}

#[test]
fn a_waiter_that_registers_during_a_release_does_not_sleep() {
    race_is_absent(Redis, 8, 8);
    race_is_absent(Redis, 164, 84);
}

#[test]
fn the_release_after_a_local_hand_over_wakes_the_next_waiter() {
    race_is_absent(Redis, 625, 625);
}

#[test]
fn a_hand_over_message_wakes_its_waiter() {
    race_is_absent(Redis, 2, 2);
}

#[test]
fn a_waiter_does_not_overtake_the_subscription_of_its_connection() {
    race_is_absent(Redis, 7099, 2661);
}

#[test]
fn readers_notice_within_a_heartbeat_that_a_writer_has_given_up() {
    passes(Redis, 6773, 6773);
}

#[test]
fn a_drain_releases_a_key_that_was_handed_to_a_departed_nominee() {
    race_is_absent(Redis, 5327, 5327);
}
