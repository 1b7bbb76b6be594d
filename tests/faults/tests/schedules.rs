//! Schedules in virtual time, from seeds.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use faults::{
    quorum::KINDS,
    schedules::Choice,
    simulate::{
        LOCK_DELAYS, ONCE_BROKEN,
        plan::{Kinds, Plan},
        play, schedule,
    },
};

#[track_caller]
fn keep_promises(seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        for (kinds, options) in Kinds::ALL {
            let violations = schedule(seed, kinds, false).violations;
            assert!(
                violations.is_empty(),
                "`faults simulate --from {seed} --seeds 1 --trace {options}`: {violations:#?}"
            );
        }
    }
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..5 {
        assert_eq!(schedule(seed, Kinds::Mixed, true), schedule(seed, Kinds::Mixed, true), "seed {seed}");
    }
}

#[test]
fn schedules_with_replay_do_replay_results() {
    let replays = |seed| {
        let history = play(&Plan::draw(seed).with(Kinds::Replay), false);
        history.skips.iter().filter(|skip| skip.replayed.is_some()).count()
    };
    assert!((0..5).map(replays).sum::<usize>() >= 10);
}

#[test]
fn work_that_finishes_during_a_long_outage_is_recorded_late_and_not_repeated() {
    let has_late_record = |seed: &u64| {
        let history = play(&Plan::draw(*seed).with(Kinds::LateRecords), false);
        assert!(history.violations.is_empty(), "seed {seed}: {:#?}", history.violations);
        history.late_records > 0
    };
    let schedules = (0..25).filter(has_late_record).count();
    assert!(schedules >= 15, "only {schedules} schedules have a late record");
}

#[test]
fn readers_overlap_each_other_and_never_a_writer() {
    let overlaps = |seed| {
        let history = play(&Plan::draw(seed).with(Kinds::Shared), false);
        assert!(history.violations.is_empty(), "seed {seed}: {:#?}", history.violations);
        history.reader_overlaps
    };
    assert!((0..10).map(overlaps).sum::<u64>() >= 10);
}

#[test]
fn a_lease_that_was_passed_on_is_left_alone_by_its_former_holder() {
    let passed_on = |seed| {
        let history = play(&Plan::draw(seed).with(Kinds::Unfair), false);
        assert!(history.violations.is_empty(), "seed {seed}: {:#?}", history.violations);
        history.leases_passed_on()
    };
    assert!((0..50).map(passed_on).sum::<u64>() >= 100);
}

#[test]
fn a_cancelled_function_keeps_its_key_for_the_lock_delay_and_no_longer() {
    let delays = |seed| {
        let report = schedule(seed, Kinds::Plain, false);
        assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
        report.counts.into_iter().find_map(|(what, count)| (what == LOCK_DELAYS).then_some(count)).unwrap()
    };
    let delays: u64 = (0..40).map(delays).sum();
    assert!(delays >= 30, "only {delays} lock delays");
}

/// Only one seed in ten has no faults, so the fresh seeds may have none.
#[test]
fn without_faults_every_wait_and_every_busy_has_a_reason() {
    keep_promises((0..).filter(|seed| Plan::draw(*seed).is_quiet()).take(5));
}

#[test]
fn schedules_that_once_broke_a_promise_keep_it() {
    keep_promises(ONCE_BROKEN);
}

#[test]
fn schedules_of_fresh_seeds_keep_every_promise() {
    let first = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() * 1000;
    keep_promises(first..first + 30);
}

#[test]
fn a_quorum_does_harm_only_where_it_is_known_to() {
    let choice = Choice {
        first: &[],
        from: 0,
        seeds: 32,
        lasts: Duration::MAX,
        threads: 2,
        trace: false,
        keep_going: false,
    };
    for kind in &KINDS {
        assert_eq!(kind.run(&choice).1, None, "{}", kind.name);
    }
}
