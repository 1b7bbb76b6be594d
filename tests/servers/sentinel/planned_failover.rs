//! `SENTINEL FAILOVER` does not stop the old primary, but that server confirms nothing once its replica is promoted.

use std::time::Duration;

use distlock::LockManager;
use test_support::{Watched, eventually};

use super::SOON;
use crate::payments::Payments;

const PAGE: &str = include_str!("../../../docs/redis-failover.md");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_url_keeps_every_record() {
    let watched = Watched::start_for_planned_failover().await;
    let payments = Payments::start(&format!("{}?connect_timeout=20s", watched.url())).await;
    watched.fail_over().await;
    payments.continue_for_a_while().await;
    payments.assert_none_is_repeated().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fixed_number_of_all_replicas_keeps_every_record() {
    let watched = Watched::start_for_planned_failover().await;
    let payments = Payments::start(&format!("{}?replicas=2&connect_timeout=20s", watched.url())).await;
    watched.fail_over().await;
    // The new primary grants nothing until it has two replicas again.
    watched.follow(0, watched.named_by(0).await).await;
    watched.servers[0].close_connections().await;
    payments.continue_for_a_while().await;
    payments.assert_none_is_repeated().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_of_the_manual_lose_no_release() {
    let watched = Watched::start_for_planned_failover().await;
    let script = PAGE.split("```").find(|block| block.contains("CLIENT PAUSE")).expect("the commands");

    let locks = LockManager::connect(format!("{}?ttl=10m&connect_timeout=20s", watched.url())).await.unwrap();
    let keys: Vec<_> = (0..100).map(|number| number.to_string()).collect();
    let mut guards = Vec::new();
    for key in &keys {
        guards.push(locks.lock(key).wait(SOON).acquire().await.unwrap());
    }
    watched.redis_cli(script).await;
    // The releases are spread over the failover, and are retried in the background.
    for guard in guards {
        drop(guard);
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    let primary = &watched.servers[watched.replaced(0).await];
    for key in keys {
        eventually(SOON, async || !primary.has(&format!("lock:{key}")).await).await;
    }
}
