//! `distlock run` during the planned failover of `docs/redis-failover.md`.

use std::{process::Stdio, time::Duration};

use test_support::Watched;
use tokio::time::sleep;

use crate::process::{Running, distlock_at};

const PAGE: &str = include_str!("../../../docs/redis-failover.md");

// The pause must outlast the default response timeout of `run`, or the release succeeds on the old primary.
#[tokio::test]
async fn a_release_during_the_pause_reaches_the_new_primary() {
    let watched = Watched::start_for_planned_failover().await;
    let url = format!("{}?connect_timeout=20s", watched.url());
    let arguments = ["run", "k", "--ttl", "10m", "--", "sh", "-c", "echo ready; exec cat"];
    let mut running = Running::start(distlock_at(&url, &arguments).stdin(Stdio::piped())).await;

    let script = PAGE.split("```").find(|block| block.contains("CLIENT PAUSE")).expect("the commands");
    let (pause, failover) = script.split_once("&&").expect("two commands that start together");
    watched.redis_cli(pause).await;
    // A pause can overrun by a tick of the server's timer, which must not decide whether the release times out.
    sleep(Duration::from_millis(500)).await;
    drop(running.child.stdin.take());
    // The early retries of a stalled release must reach the old primary too, as they do if the failover is a little slow.
    sleep(Duration::from_secs(2)).await;
    watched.redis_cli(failover).await;

    let (status, messages) = running.exited().await;
    assert_eq!(status, 0, "{messages}");
    let primary = &watched.servers[watched.replaced(0).await];
    assert!(!primary.has("lock:k").await, "the release was lost: {messages}");
}
