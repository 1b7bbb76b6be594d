//! The manual's two ways to keep every completion record in a planned failover.

use test_support::{RedisServer, Watched, eventually};

use super::SOON;
use crate::payments::Payments;

/// Starts servers that are configured as the manual advises, and that only fail over on request.
async fn start() -> Watched {
    let watched = Watched::start_with_gates(&["--min-replicas-to-write", "1"]).await;
    for sentinel in &watched.sentinels {
        for setting in ["down-after-milliseconds", "failover-timeout"] {
            sentinel.command::<()>(&["SENTINEL", "SET", Watched::SERVICE, setting, "600000"]).await;
        }
    }
    assert_eq!(watched.settled().await, 0);
    watched
}

fn url(watched: &Watched, replicas: u32) -> String {
    format!("{}?replicas={replicas}&connect_timeout=20s", watched.url())
}

/// Returns whether both replicas have acknowledged every write of the primary.
async fn is_replicated(primary: &RedisServer) -> bool {
    let info: String = primary.command(&["INFO", "replication"]).await;
    let written = info.lines().find_map(|line| line.strip_prefix("master_repl_offset:")).unwrap();
    info.matches(&format!(",offset={written},")).count() == 2
}

/// Makes the first server a replica of the new primary, and disconnects its clients.
async fn demote_old_primary(watched: &Watched) {
    watched.follow(0, watched.named_by(0).await).await;
    for kind in ["normal", "pubsub"] {
        watched.servers[0].command::<()>(&["CLIENT", "KILL", "TYPE", kind]).await;
    }
}

/// Follows "Planned failover" in docs/redis-failover.md.
async fn the_checklist_repeats_no_payment(replicas: u32) {
    let watched = start().await;
    let payments = Payments::start(&url(&watched, replicas)).await;
    let old = &watched.servers[0];
    // Longer than in the manual, so that the pause outlasts the failover on a loaded machine.
    old.command::<()>(&["CLIENT", "PAUSE", "120000", "WRITE"]).await;
    eventually(SOON, async || is_replicated(old).await).await;
    watched.fail_over().await;
    demote_old_primary(&watched).await;
    old.command::<()>(&["CLIENT", "UNPAUSE"]).await;
    payments.continue_for_a_while().await;
    payments.assert_none_is_repeated().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pausing_writes_keeps_every_record_with_the_default_settings() {
    the_checklist_repeats_no_payment(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pausing_writes_keeps_every_record_if_calls_wait_for_one_of_two_replicas() {
    the_checklist_repeats_no_payment(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_for_all_replicas_keeps_every_record_without_a_pause() {
    let watched = start().await;
    let payments = Payments::start(&url(&watched, 2)).await;
    watched.fail_over().await;
    // The new primary grants nothing until it has two replicas again.
    demote_old_primary(&watched).await;
    payments.continue_for_a_while().await;
    payments.assert_none_is_repeated().await;
}
