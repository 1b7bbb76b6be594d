//! A lease lasts while a majority confirms it.

use std::time::Duration;

use distlock::LostReason;
use test_support::{RedisServer, eventually, in_time};

use super::{SOON, nodes_with, quorum, servers};

#[tokio::test]
async fn a_lease_is_lost_when_a_majority_no_longer_confirms_it() {
    let servers = servers::<5>();
    // Renewed by the guard only: another renewal would heal each server in turn.
    let locks = quorum(&servers).ttl(Duration::from_secs(600)).build().unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    eventually(SOON, async || nodes_with(&servers, "lock:k").await == 5).await;
    for server in &servers[..2] {
        server.command::<u8>(&["DEL", "lock:k"]).await;
    }
    guard.renew().await.expect("three of five are a majority");
    // The renewal heals the two.
    eventually(SOON, async || nodes_with(&servers, "lock:k").await == 5).await;
    for server in &servers[..3] {
        server.command::<u8>(&["DEL", "lock:k"]).await;
    }
    guard.renew().await.unwrap_err();
    assert_eq!(in_time(SOON, guard.lost()).await, LostReason::NotOwner);
}

#[tokio::test]
async fn a_lease_is_lost_when_a_majority_does_not_answer_within_its_validity() {
    let servers = servers::<5>();
    let locks = quorum(&servers).ttl(Duration::from_secs(2)).build().unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    eventually(SOON, async || nodes_with(&servers, "lock:k").await == 5).await;
    for server in &servers[..2] {
        server.pause();
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(guard.is_held(), "a minority that hangs does not end it");
    servers[2].pause();
    // The latest successful renewal was sent before the pause.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!guard.is_held());
    assert_eq!(in_time(SOON, guard.lost()).await, LostReason::Expired);
    servers[..3].iter().for_each(RedisServer::resume);
}
