//! `distlock run` while its command's upload delays every reply from Redis.

use std::{process::Stdio, time::Duration};

use futures_util::future::join_all;
use test_support::{Gate, RedisCluster, RedisServer, Watched};
use tokio::time::{sleep, timeout};

use crate::process::{Running, distlock_at};

/// Longer than the library's timeouts, so no new connection can be opened either.
const REPLY_DELAY: Duration = Duration::from_millis(1200);

/// Runs one job for each URL and its flags, and delays the replies for `upload` once all have started. Returns the exit
/// status and the messages of each.
async fn upload_through(gates: &[&Gate], upload: Duration, jobs: &[(String, &str)]) -> Vec<(i32, String)> {
    let mut started = start(jobs).await;
    let set_delay = |delay| gates.iter().for_each(|gate| gate.delay_replies(delay));
    set_delay(REPLY_DELAY);
    // A job's output only ends if the job is killed.
    let _ = timeout(upload, join_all(started.iter_mut().map(|job| job.line_within(2 * upload)))).await;
    set_delay(Duration::ZERO);
    finish(started).await
}

async fn start(jobs: &[(String, &str)]) -> Vec<Running> {
    let mut started = Vec::new();
    for (number, (url, flags)) in jobs.iter().enumerate() {
        let line = format!("run backup:{number} --wait 20s {flags} -- sh -c");
        let arguments: Vec<_> = line.split_whitespace().chain(["echo ready; exec cat"]).collect();
        started.push(Running::start(distlock_at(url, &arguments).stdin(Stdio::piped())).await);
    }
    started
}

async fn finish(mut started: Vec<Running>) -> Vec<(i32, String)> {
    join_all(started.iter_mut().map(async |job| {
        drop(job.child.stdin.take());
        job.exited().await
    }))
    .await
}

/// Asserts that a job outlasts its TTL at this URL.
async fn assert_finishes(gates: &[&Gate], url: String) {
    let ended = upload_through(gates, Duration::from_secs(20), &[(url, "--ttl 20s")]).await;
    assert_eq!(ended[0].0, 0, "{ended:?}");
}

fn address(gate: &Gate) -> String {
    format!("127.0.0.1:{}", gate.port())
}

#[tokio::test]
async fn a_job_finishes_wherever_its_ttl_is_set() {
    let server = RedisServer::start();
    let gate = Gate::to(server.port());
    let jobs = [("", ""), ("?ttl=20s", ""), ("?ttl=3s", "--ttl 20s")]
        .map(|(query, flags)| (format!("redis://{}/{query}", address(&gate)), flags));
    let ended = upload_through(&[&gate], Duration::from_secs(30), &jobs).await;
    assert!(ended.iter().all(|(status, _)| *status == 0), "{ended:?}");
}

/// The longer timeout also delays the detection of a dead connection.
#[tokio::test]
async fn a_job_outlasts_its_ttl_after_a_silently_dropped_connection_or_a_freeze_of_10_s() {
    let (dropping, freezing) = (RedisServer::start(), RedisServer::start());
    let gate = Gate::to(dropping.port());
    let jobs = start(&[(format!("redis://{}", address(&gate)), ""), (freezing.url(), "")]).await;
    // Both faults begin just before the first renewal, when the least is left of the lease.
    sleep(Duration::from_secs(9)).await;
    gate.strand_clients();
    freezing.pause();
    sleep(Duration::from_secs(10)).await;
    freezing.resume();
    sleep(Duration::from_secs(12)).await;
    let ended = finish(jobs).await;
    assert!(ended.iter().all(|(status, _)| *status == 0), "{ended:?}");
}

#[tokio::test]
async fn a_job_finishes_on_redlock() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let gates = servers.each_ref().map(|server| Gate::to(server.port()));
    let url = format!("redlock://{}/?restart_delay=0", gates.each_ref().map(address).join(","));
    assert_finishes(&gates.each_ref(), url).await;
}

#[tokio::test]
async fn a_job_finishes_on_a_cluster() {
    let start = || RedisCluster::start_with_gates(&["--cluster-node-timeout", "600000"]);
    let cluster = tokio::task::spawn_blocking(start).await.expect("a cluster");
    assert_finishes(&cluster.client_gates().collect::<Vec<_>>(), cluster.url()).await;
}

#[tokio::test]
async fn a_job_finishes_with_sentinels() {
    let watched = Watched::start_with_gates(&[]).await;
    for sentinel in &watched.sentinels {
        sentinel
            .command::<()>(&["SENTINEL", "SET", Watched::SERVICE, "down-after-milliseconds", "600000"])
            .await;
    }
    let primary = watched.settled().await;
    assert_finishes(&[watched.gate(primary)], watched.url()).await;
}

/// These jobs have the library's default, so a service gets the same errors.
#[tokio::test]
async fn a_response_timeout_in_the_url_applies_and_the_error_names_it() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let gates = servers.each_ref().map(|server| Gate::to(server.port()));
    let (one, all) = (address(&gates[0]), gates.each_ref().map(address).join(","));
    let jobs = [
        format!("redis://{one}/?response_timeout=1s"),
        format!("redis://{one}/?response_timeout=1s&connect_timeout=3s"),
        format!("redlock://{all}/?response_timeout=1s&restart_delay=0"),
    ];
    let jobs = jobs.map(|url| (url, "--ttl 15s"));
    for (status, messages) in upload_through(&gates.each_ref(), Duration::from_secs(60), &jobs).await {
        let error = messages.lines().last().unwrap_or_default();
        assert!(status == 74 && error.contains("`response_timeout`"), "{status}: {messages}");
    }
}
