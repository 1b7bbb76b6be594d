//! Measures the stores that need no server: `file://` beside a local Redis, and crowds of holders in memory.
//!
//! ```sh
//! cargo run --profile bench -p file-bench -- [ROUNDS] [CASE]
//! ```
//!
//! The lock directories are in `TMPDIR`, which should be on a disk.
//!
//! - [`locks`] measures uncontended locks.
//! - [`waiters`] measures hand-overs and idle waiters, in child processes.
//! - [`takeover`] measures how soon a waiter follows a long hold, or a killed holder.
//! - [`process`] starts the child processes.
//! - [`rounds`] interleaves the measurements, and summarises them.

use std::{env, process::ExitCode};

use test_support::RedisServer;

mod locks;
mod process;
#[path = "../../postgres/src/rounds.rs"]
mod rounds;
mod takeover;
mod waiters;

use takeover::End;

const DEFAULT_ROUNDS: usize = 15;
const CASES: [&str; 6] = ["single", "handover", "takeover", "idle", "records", "crowds"];

fn main() -> ExitCode {
    let arguments: Vec<_> = env::args().skip(1).collect();
    if waiters::run_as_child(&arguments) {
        return ExitCode::SUCCESS;
    }
    measure(arguments)
}

#[tokio::main]
async fn measure(arguments: Vec<String>) -> ExitCode {
    let (mut rounds, mut only) = (DEFAULT_ROUNDS, None);
    for argument in arguments {
        match argument.parse() {
            Ok(count @ 1..) => rounds = count,
            _ if CASES.contains(&argument.as_str()) => only = Some(argument),
            _ => {
                eprintln!("usage: file-bench [ROUNDS] [{}]", CASES.join(" | "));
                return ExitCode::FAILURE;
            }
        }
    }
    let is_selected = |case: &str| only.as_deref().is_none_or(|only| only == case);
    println!("Each value is a median, with the quartiles in parentheses.");
    println!("Ratios are calculated within each of {rounds} rounds.");

    let redis = RedisServer::start();
    if is_selected("single") {
        locks::single(&redis, rounds).await;
    }
    if is_selected("handover") {
        waiters::handover(&redis).await;
        takeover::measure(End::Release, rounds).await;
    }
    if is_selected("takeover") {
        takeover::measure(End::Kill, rounds).await;
    }
    if is_selected("idle") {
        waiters::idle().await;
    }
    if is_selected("crowds") {
        locks::crowds(rounds).await;
    }
    // Last, because the disk is still busy with its files afterwards.
    if is_selected("records") {
        locks::records(rounds).await;
    }
    ExitCode::SUCCESS
}
