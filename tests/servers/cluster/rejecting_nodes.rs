//! A node that rejects our requests cannot reply `MOVED`, so the other nodes have to reveal its failover.

use std::time::Duration;

use distlock::{LockError, LockManager, StoreErrorKind};
use test_support::{RedisCluster, eventually, in_time};
use tokio::time::{self, Instant};

use super::{HOUR, MINUTE, PRIMARY, REPLICA, SOON, assert_already_done, own, stable_with_replicas};
use crate::long_timeouts;

const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// A rejected lookup logs in a second time, to get the server's reason.
const LOGINS_PER_LOOKUP: u64 = 2;

/// Returns a manager of the user `app` that has the slot map, and a lock key on [`PRIMARY`].
///
/// The manager has no connection to that node yet. A connection that breaks can refresh the map too.
async fn manager_and_key(cluster: &RedisCluster) -> (LockManager, String) {
    for server in cluster.servers() {
        server.command::<()>(&["ACL", "SETUSER", "app", "on", ">app", "~*", "&*", "+@all"]).await;
    }
    let url = cluster.url().replacen("://", "://app:app@", 1);
    let locks = long_timeouts::builder().url(url).ttl(HOUR).build().unwrap();
    locks.inspect(cluster.name_at("elsewhere-", 1).await).await.unwrap();
    (locks, cluster.name_at("job-", PRIMARY).await)
}

async fn fail_over(cluster: &RedisCluster) {
    cluster.fail_over_to(REPLICA).await;
    cluster.settled().await;
}

async fn assert_calls_recover(cluster: &RedisCluster, locks: &LockManager, name: &str) {
    eventually(SOON, async || locks.lock(name).at_least(HOUR).acquire().await.is_ok()).await;
    assert!(cluster.servers()[REPLICA].has(&format!("lock:{name}")).await);
}

#[tokio::test]
async fn a_job_is_recorded_after_its_former_primary_restarts_without_the_acl_user() {
    let mut cluster = stable_with_replicas().await;
    let (locks, name) = manager_and_key(&cluster).await;
    let job = locks.lock(&name).once(HOUR).acquire_once().await.unwrap();
    fail_over(&cluster).await;
    cluster.servers_mut()[PRIMARY].restart();
    cluster.settled().await;
    in_time(MINUTE, job.complete()).await.unwrap();
    assert_already_done(&locks.lock(&name).once(HOUR).acquire_once().await);
}

#[tokio::test]
async fn calls_recover_if_the_former_primary_is_at_maxclients() {
    let cluster = stable_with_replicas().await;
    let (locks, name) = manager_and_key(&cluster).await;
    fail_over(&cluster).await;
    // The connections between the nodes count too.
    cluster.servers()[PRIMARY].command::<()>(&["CONFIG", "SET", "maxclients", "1"]).await;
    assert_calls_recover(&cluster, &locks, &name).await;
}

#[tokio::test]
async fn calls_recover_if_the_former_primary_replies_noperm() {
    let cluster = stable_with_replicas().await;
    let (connected, name) = manager_and_key(&cluster).await;
    connected.inspect(&name).await.unwrap();
    // This one gets the error in the check of its first connection.
    let (unconnected, _) = manager_and_key(&cluster).await;
    fail_over(&cluster).await;
    cluster.servers()[PRIMARY].command::<()>(&["ACL", "SETUSER", "app", "-set"]).await;
    assert_calls_recover(&cluster, &connected, &name).await;
    assert_calls_recover(&cluster, &unconnected, &cluster.name_at("other-", PRIMARY).await).await;
}

async fn assert_refused(locks: &LockManager, name: &str) {
    let result = locks.lock(name).acquire().await;
    let Err(LockError::Store { source, .. }) = result else { panic!("{result:?}") };
    assert_eq!(source.kind(), StoreErrorKind::Refused, "{source}");
}

#[tokio::test]
async fn a_revoked_login_costs_the_other_nodes_one_lookup_in_five_seconds() {
    let cluster = own().await;
    let (locks, name) = manager_and_key(&cluster).await;
    for server in cluster.servers() {
        server.command::<()>(&["ACL", "SETUSER", "app", "off"]).await;
    }
    let logins_at = |at: usize| cluster.servers()[at].errors("WRONGPASS");
    let lookups = async || (logins_at(1).await + logins_at(2).await) / LOGINS_PER_LOOKUP;
    let started = Instant::now();
    for round in 1..=3 {
        for _ in 0..20 {
            assert_refused(&locks, &name).await;
            // This leaves time for a lookup that polls, or that continues with the next node.
            time::sleep(Duration::from_millis(10)).await;
        }
        eventually(SOON, async || lookups().await >= round).await;
        let (lookups, elapsed) = (lookups().await, started.elapsed());
        assert!(
            lookups <= 1 + elapsed.as_secs() / LOOKUP_INTERVAL.as_secs(),
            "{lookups} lookups in {elapsed:?}"
        );
        time::pause();
        time::advance(LOOKUP_INTERVAL).await;
        time::resume();
    }
}

/// One node's map may be staler than ours. This test's map is newer instead, so a redirect shows that it was not used.
#[tokio::test]
async fn a_map_that_shows_no_failover_is_not_used() {
    let cluster = own().await;
    let (locks, name) = manager_and_key(&cluster).await;
    let moved = cluster.name_at("moved-", 1).await;
    let slot = cluster.slot_of(&format!("lock:{moved}")).await;
    cluster.begin_move(slot, 1, 2).await;
    cluster.end_move(slot, 2).await;
    cluster.servers()[PRIMARY].command::<()>(&["ACL", "SETUSER", "app", "off"]).await;
    let lookups_at = |at: usize| cluster.servers()[at].calls(&["cluster", "cluster|slots"]);
    let lookups = async || lookups_at(1).await + lookups_at(2).await;
    let before = lookups().await;
    assert_refused(&locks, &name).await;
    eventually(SOON, async || lookups().await > before).await;
    let redirects = cluster.servers()[1].errors("MOVED").await;
    locks.lock(&moved).acquire().await.unwrap().release().await.unwrap();
    assert!(cluster.servers()[1].errors("MOVED").await > redirects);
}
