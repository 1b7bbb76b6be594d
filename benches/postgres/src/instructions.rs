//! The server's instructions for one lock, counted by Valgrind. Unlike times, the counts are repeatable.
//!
//! PostgreSQL 15.18 runs 381,000 instructions for one uncontended lock.

use std::time::Duration;

use futures_util::future::join_all;
use test_support::{PostgresServer, eventually};

use crate::locks::manager;

const CALLGRIND: [&str; 3] = ["valgrind", "--tool=callgrind", "--callgrind-out-file=/dev/null"];

/// The cycles of the shorter run. The longer run has twice as many, and the difference leaves out the connection's setup.
const CYCLES: u64 = 640;

pub(crate) async fn instructions() {
    println!("\nThe server's instructions for one cycle on a free key (lower is better)");
    let server = PostgresServer::start_under(&CALLGRIND, &["autovacuum=off"]);
    // The first connection creates the schema.
    count(&server, 1, 1).await;
    for tasks in [1, 64] {
        let (short, long) = (count(&server, tasks, CYCLES).await, count(&server, tasks, 2 * CYCLES).await);
        println!("  {:<34}{:>10}", format!("tasks: {tasks}"), (long - short) / CYCLES);
    }
}

/// Returns the instructions of a backend that has served this many cycles.
async fn count(server: &PostgresServer, tasks: u64, cycles: u64) -> u64 {
    let locks = manager(server).await;
    let backend = "SELECT pid FROM pg_stat_activity WHERE application_name LIKE 'distlock%'";
    let report = format!("=={}== Collected : ", server.value::<i32>(backend).await);
    join_all((0..tasks).map(async |task| {
        for cycle in 0..cycles / tasks {
            let lock = locks.lock(format!("task:{task}:{}", cycle % 16)).acquire().await.expect("a free key");
            lock.release().await.expect("a release");
        }
    }))
    .await;
    drop(locks);
    // Valgrind reports when the backend exits.
    let collected = || server.log().lines().find_map(|line| line.strip_prefix(&report)?.parse().ok());
    eventually(Duration::from_secs(60), || async { collected().is_some() }).await;
    collected().expect("a count")
}
