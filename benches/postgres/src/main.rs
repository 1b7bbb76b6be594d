//! Compares distlock on PostgreSQL with session advisory locks and a hand-written lease row.
//!
//! ```sh
//! cargo run --profile bench -p postgres-bench -- [ROUNDS] [CASE]
//! ```
//!
//! Single measurements can differ by a factor of two. Each case therefore runs many short rounds, in which the
//! locks take turns, and compares the locks within each round.
//!
//! - [`blocked_keys`] counts failed calls with slow commits and stuck keys.
//! - [`cases`] has the measurements.
//! - [`crowds`] measures a permit and a reader beside many other holders.
//! - [`instructions`] counts the server's instructions. It needs Valgrind, and only runs if you name it.
//! - [`locks`] has the three locks.
//! - [`old_snapshot`] measures a hot key beside a long transaction.
//! - [`rounds`] interleaves the measurements, and summarises them.

use std::{env, process::ExitCode};

use test_support::PostgresServer;

mod blocked_keys;
mod cases;
mod crowds;
mod instructions;
mod locks;
mod old_snapshot;
mod rounds;

const DEFAULT_ROUNDS: usize = 15;
const CASES: [&str; 10] = [
    "single",
    "concurrent",
    "handover",
    "check",
    "renewals",
    "crowds",
    "snapshot",
    "blocked-keys",
    "slow-flush",
    "instructions",
];

/// PostgreSQL's defaults, which the test servers lower to start quickly.
const SETTINGS: [&str; 4] = ["fsync=on", "shared_buffers=128MB", "min_wal_size=80MB", "max_wal_size=1GB"];

/// Delays every flush of the WAL by 1 ms, as a network disk does.
const SLOW_FLUSH: [&str; 2] = ["commit_delay=1000", "commit_siblings=0"];

#[tokio::main]
async fn main() -> ExitCode {
    let (mut rounds, mut only) = (DEFAULT_ROUNDS, None);
    for argument in env::args().skip(1) {
        match argument.parse() {
            Ok(count @ 1..) => rounds = count,
            _ if CASES.contains(&argument.as_str()) => only = Some(argument),
            _ => {
                eprintln!("usage: postgres-bench [ROUNDS] [{}]", CASES.join(" | "));
                return ExitCode::FAILURE;
            }
        }
    }
    if only.as_deref() == Some("instructions") {
        instructions::instructions().await;
        return ExitCode::SUCCESS;
    }
    let is_selected = |case: &str| only.as_deref().is_none_or(|only| only == case);

    let server = PostgresServer::start_with(&SETTINGS, &[]);
    server.execute(locks::ROW_TABLE).await;
    let version: String = server.value("SHOW server_version").await;
    println!("PostgreSQL {version} on loopback, with {}", SETTINGS.join(", "));
    println!("Each value is the median of {rounds} rounds, with the quartiles in parentheses.");
    println!("Ratios and differences are calculated within each round.");

    if is_selected("single") {
        cases::single(&server, rounds).await;
    }
    if is_selected("concurrent") {
        cases::concurrent(&server, rounds).await;
    }
    if is_selected("handover") {
        cases::handover(&server, rounds).await;
    }
    if is_selected("check") {
        cases::check(&server, rounds).await;
    }
    if is_selected("renewals") {
        cases::renewals(&server).await;
    }
    if is_selected("crowds") {
        crowds::run(&server, rounds).await;
    }
    if is_selected("snapshot") {
        old_snapshot::run(&server).await;
    }
    if is_selected("blocked-keys") {
        blocked_keys::run(&SETTINGS).await;
    }
    if is_selected("slow-flush") {
        println!("\nWith {}:", SLOW_FLUSH.join(", "));
        let server = PostgresServer::start_with(&[&SETTINGS[..], &SLOW_FLUSH].concat(), &[]);
        server.execute(locks::ROW_TABLE).await;
        cases::single(&server, rounds).await;
    }
    ExitCode::SUCCESS
}
