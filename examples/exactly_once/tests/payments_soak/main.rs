//! A soak test of the example, with real processes, real HTTP and real servers.
//!
//! [`clients`] send payments to two instances. Meanwhile the [`schedule`] kills and pauses the instances, and the
//! [`database`] loses commits in crashes and asynchronous failovers. At the end, the clients retry every key, and
//! the [`judge`] verifies that their receipts and the rows match one to one.
//!
//! `service.rs` is a variant of the example that also credits an account, under a callee's lock, in a caller's
//! transaction, or under two guards. Its [`network`] stalls at a `COMMIT`, and the judge also compares each balance with
//! the rows.
//!
//! The seed determines the faults and the clients' choices, but not the operating system's timing. To repeat a
//! schedule, set `DISTLOCK_SOAK_SEED`:
//!
//! ```sh
//! DISTLOCK_SOAK_SEED=7 ./test.sh long payments
//! ```
//!
//! The tests need a worker thread, which runs the clients and the proxies while a fault blocks the test's thread.

mod clients;
mod database;
#[path = "../instance/mod.rs"]
mod instance;
mod judge;
mod network;
mod schedule;

use std::{
    env,
    time::{Duration, Instant},
};

use schedule::{Fault, Form, Setup, Soak};

/// The limit of every wait. Only a failing test takes this long.
const LIMIT: Duration = Duration::from_secs(90);

/// Returns the seed from the environment, or `default`. It is printed, so that every failure shows it.
fn seed_or(default: u64) -> u64 {
    let seed = env::var("DISTLOCK_SOAK_SEED").map_or(default, |seed| seed.parse().expect("a numeric seed"));
    println!("DISTLOCK_SOAK_SEED={seed}");
    seed
}

async fn assert_exactly_once(soak: Soak) {
    let verdict = soak.finish().await;
    println!("{verdict}");
    assert!(verdict.is_clean(), "{verdict:#?}");
}

const BASIC_FAULTS: &[Fault] = &[Fault::Failover, Fault::Crash, Fault::Kill, Fault::Pause];

/// The stall takes the place of the pause, to keep the tests short. Both let an instance's leases expire.
const ACCOUNT_FAULTS: &[Fault] = &[Fault::Failover, Fault::Crash, Fault::Kill, Fault::StalledCommit];

const ALL_FAULTS: &[Fault] = &[
    Fault::Failover,
    Fault::Crash,
    Fault::Kill,
    Fault::Pause,
    Fault::FailoverDuringPause,
    Fault::StalledCommit,
];

async fn run_short(form: Form, faults: &[Fault]) {
    let mut soak = Soak::start(seed_or(1), Setup { form, has_pooler: false }).await;
    soak.run_round(faults).await;
    assert_exactly_once(soak).await;
}

async fn run_long(setup: Setup) {
    let mut soak = Soak::start(seed_or(fastrand::u64(..)), setup).await;
    let start = Instant::now();
    while start.elapsed() < Duration::from_mins(1) {
        soak.run_round(ALL_FAULTS).await;
    }
    assert_exactly_once(soak).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn receipts_and_rows_match_without_the_layer() {
    run_short(Form::Example, BASIC_FAULTS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn receipts_and_rows_match_with_the_layer() {
    run_short(Form::ExampleWithLayer, BASIC_FAULTS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn balances_and_rows_match_under_a_callees_lock() {
    run_short(Form::CalleesLock, ACCOUNT_FAULTS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn balances_and_rows_match_in_a_callers_transaction() {
    run_short(Form::CallersTransaction, ACCOUNT_FAULTS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn balances_and_rows_match_under_two_guards() {
    run_short(Form::TwoGuards, ACCOUNT_FAULTS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn long_soak_without_the_layer() {
    run_long(Setup { form: Form::Example, has_pooler: false }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn long_soak_with_the_layer() {
    run_long(Setup { form: Form::ExampleWithLayer, has_pooler: false }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn long_soak_through_pgbouncer_without_the_layer() {
    run_long(Setup { form: Form::Example, has_pooler: true }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn long_soak_through_pgbouncer_with_the_layer() {
    run_long(Setup { form: Form::ExampleWithLayer, has_pooler: true }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn long_soak_under_a_callees_lock() {
    run_long(Setup { form: Form::CalleesLock, has_pooler: false }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn long_soak_in_a_callers_transaction() {
    run_long(Setup { form: Form::CallersTransaction, has_pooler: false }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn long_soak_under_two_guards() {
    run_long(Setup { form: Form::TwoGuards, has_pooler: false }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn long_soak_through_pgbouncer_under_a_callees_lock() {
    run_long(Setup { form: Form::CalleesLock, has_pooler: true }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn long_soak_through_pgbouncer_in_a_callers_transaction() {
    run_long(Setup { form: Form::CallersTransaction, has_pooler: true }).await;
}
