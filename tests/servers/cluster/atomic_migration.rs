//! A slot that moves in one step with all its keys, where the servers can do that: Valkey 9 and Redis 8.4.

use test_support::{eventually, in_time};

use super::{MINUTE, SOON, connect, is_left_alone, load::Load, own};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis 8.4 or Valkey 9"]
async fn a_slot_that_moves_at_once_has_one_holder_at_a_time_and_rising_fencing_tokens() {
    let cluster = own().await;
    let tag = "{at-once}";
    let slot = cluster.slot_of(&format!("lock:{tag}")).await;
    let owner = |moves: usize| (cluster.first_owner_of(slot) + moves) % 3;
    cluster.move_at_once(slot, owner(0), owner(1)).await;
    let plain = Load::start(&cluster, &format!("{tag}:plain"), |_| false).await;
    let fenced = Load::start(&cluster, &format!("{tag}:fenced"), |_| true).await;
    for moves in 1..4 {
        cluster.move_at_once(slot, owner(moves), owner(moves + 1)).await;
        plain.goes_on().await;
        fenced.goes_on().await;
    }
    plain.end().await;
    fenced.end().await;
    is_left_alone(&cluster, tag).await;
}

/// The lock, its wait queue and its fencing counter arrive together.
#[tokio::test]
#[ignore = "needs Redis 8.4 or Valkey 9"]
async fn a_lease_and_its_waiter_move_along() {
    let cluster = own().await;
    let name = "order:42";
    let slot = cluster.slot_of(&format!("lock:{name}")).await;
    let source = cluster.first_owner_of(slot);
    let held = connect(&cluster).await.lock(name).fenced().acquire().await.unwrap();
    let waiter = tokio::spawn(connect(&cluster).await.lock(name).fenced().wait(MINUTE).acquire());
    let is_queued = async || cluster.servers()[source].wait_queue_of(&format!("lock:{name}")).await.is_some();
    eventually(SOON, is_queued).await;
    cluster.move_at_once(slot, source, (source + 1) % 3).await;
    held.renew().await.unwrap();
    let before = held.fencing_token().unwrap();
    held.release().await.unwrap();
    let next = in_time(SOON, waiter).await.unwrap().unwrap();
    assert!(next.fencing_token().unwrap() > before);
    next.release().await.unwrap();
}
