//! One instance leads at a time, and its successor continues where it stopped.

use std::{fs, future::ready, path::PathBuf};

use test_support::{RedisServer, eventually, example};

use super::instance::{EVENTUALLY, Instance};

fn database(server: &RedisServer) -> PathBuf {
    server.directory().join("jobs.txt")
}

fn start(server: &RedisServer, log: &str, ttl: &str) -> Instance {
    let mut command = example("leader");
    command
        .arg(database(server))
        .env("DISTLOCK_URL", format!("{}&ttl={ttl}", server.url_with_long_timeouts()));
    Instance::start(&mut command, &server.directory().join(log))
}

async fn wait_for_standbys(server: &RedisServer, standbys: usize) {
    eventually(EVENTUALLY, async || server.waiters_of("lock:scheduler").await == standbys).await;
}

/// Checks that no job is missing or repeated and that no terms overlap. Returns the number of terms.
fn count_terms(server: &RedisServer) -> usize {
    let rows = fs::read_to_string(database(server)).unwrap();
    let parse = |(job, token): (&str, &str)| (job.parse::<usize>().unwrap(), token.parse::<u64>().unwrap());
    let (jobs, mut tokens): (Vec<_>, Vec<_>) =
        rows.lines().map(|row| parse(row.split_once(' ').unwrap())).unzip();
    assert!(jobs.iter().copied().eq(1..=jobs.len()) && tokens.is_sorted(), "{rows}");
    tokens.dedup();
    tokens.len()
}

#[tokio::test]
async fn a_leader_that_is_shut_down_hands_over_without_waiting_for_the_ttl() {
    let server = RedisServer::start();
    let mut leader = start(&server, "0.log", "10m");
    leader.wait_for("scheduled job").await;
    for number in 1..=3 {
        let standby = start(&server, &format!("{number}.log"), "10m");
        wait_for_standbys(&server, 1).await;
        assert_eq!(standby.count("scheduled job"), 0);
        let output = leader.terminate().await;
        assert!(output.contains("stepping down after job"), "{output}");
        assert_eq!(
            output.matches("sending job").count(),
            output.matches("scheduled job").count(),
            "{output}"
        );
        assert!(output.contains("leader term ended") && !output.contains("lock lost"), "{output}");
        standby.wait_for("scheduled job").await;
        leader = standby;
    }
    leader.terminate().await;
    assert!(!server.has("lock:scheduler").await);
    assert_eq!(count_terms(&server), 4);
}

#[tokio::test]
async fn a_standby_takes_over_after_a_crash() {
    let server = RedisServer::start();
    let leader = start(&server, "leader.log", "3s");
    leader.wait_for("scheduled job").await;
    let standby = start(&server, "standby.log", "3s");
    wait_for_standbys(&server, 1).await;
    drop(leader);
    standby.wait_for("scheduled job").await;
    standby.terminate().await;
    assert_eq!(count_terms(&server), 2);
}

#[tokio::test]
async fn a_leader_whose_database_fails_steps_down_and_leads_again() {
    let server = RedisServer::start();
    let leader = start(&server, "leader.log", "10m");
    leader.wait_for("scheduled job").await;
    // The example cannot open a symlink to a directory. Renaming replaces the file atomically.
    let link = server.directory().join("link");
    std::os::unix::fs::symlink(server.directory(), &link).unwrap();
    fs::rename(link, database(&server)).unwrap();
    leader.wait_for("leader returned an error").await;
    let before = leader.count("scheduled job");
    fs::remove_file(database(&server)).unwrap();
    eventually(EVENTUALLY, || ready(leader.count("scheduled job") > before)).await;
    leader.terminate().await;
    assert_eq!(count_terms(&server), 1, "the new file has the jobs of one term");
}
