//! Completion records on a cluster that denies scripts, moves a slot, or loses a primary.

use distlock::LockError;
use test_support::in_time;

use super::{HOUR, MINUTE, PRIMARY, REPLICA, assert_already_done, connect, own, stable_with_replicas};

#[tokio::test]
async fn records_and_holders_are_read_if_the_server_denies_scripts() {
    let cluster = own().await;
    let locks = connect(&cluster).await;
    locks.lock("job").once(HOUR).acquire_once().await.unwrap().complete().await.unwrap();
    let _held = locks.lock("held").ttl(HOUR).acquire().await.unwrap();
    for server in cluster.servers() {
        server.command::<()>(&["ACL", "SETUSER", "default", "-eval", "-evalsha"]).await;
    }
    assert_already_done(&locks.lock("job").once(HOUR).acquire_once().await);
    let busy = locks.lock("held").acquire().await;
    assert!(matches!(busy, Err(LockError::Busy { holder: Some(_), .. })), "{busy:?}");
    let _new = locks.lock("new").once(HOUR).acquire_once().await.unwrap();
}

#[tokio::test]
async fn a_job_that_finishes_while_its_primary_is_down_is_recorded_after_the_failover() {
    let mut cluster = stable_with_replicas().await;
    let locks = connect(&cluster).await;
    let name = cluster.name_at("job-", PRIMARY).await;
    let job = locks.lock(&name).once(HOUR).ttl(HOUR).acquire_once().await.unwrap();
    cluster.servers_mut()[PRIMARY].stop();
    let completed = tokio::spawn(job.complete());
    cluster.servers()[REPLICA].command::<()>(&["CLUSTER", "FAILOVER", "TAKEOVER"]).await;
    in_time(MINUTE, completed).await.unwrap().unwrap();
    cluster.replaced(PRIMARY).await;
    assert_already_done(&connect(&cluster).await.lock(&name).once(HOUR).acquire_once().await);
}

#[tokio::test]
async fn a_job_is_recorded_after_its_slot_has_moved() {
    let cluster = own().await;
    let locks = connect(&cluster).await;
    let job = locks.lock("job").once(HOUR).ttl(HOUR).acquire_once().await.unwrap();
    let slot = cluster.slot_of("lock:job").await;
    let from = cluster.first_owner_of(slot);
    let to = (from + 1) % 3;
    cluster.begin_move(slot, from, to).await;
    cluster.move_keys(slot, from, to).await;
    cluster.end_move(slot, to).await;
    in_time(MINUTE, job.complete()).await.unwrap();
    assert_already_done(&connect(&cluster).await.lock("job").once(HOUR).acquire_once().await);
}
