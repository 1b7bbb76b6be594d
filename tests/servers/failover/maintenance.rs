//! Routine work on the sentinels and their servers does not stop locks.

use std::collections::HashMap;

use distlock::StoreErrorKind;
use test_support::{RedisServer, Watched, eventually};

use super::{
    HOUR, SOON, assert_fails, connect, connect_with_default_wait,
    denied_commands::sentinel_of,
    voters::{begin_full_sync, promote_second_server, watched},
    works,
};

async fn reports(sentinel: &RedisServer, field: &str, value: &str) -> bool {
    let view: HashMap<String, String> = sentinel.command(&["SENTINEL", "MASTER", Watched::SERVICE]).await;
    view.get(field).is_some_and(|reported| reported == value)
}

/// Starts a failover whose leader, the first sentinel, waits for a replica's full sync for the rest of the test.
async fn begin_long_failover(watched: &mut Watched) {
    watched.sentinels[0]
        .command::<()>(&["SENTINEL", "SET", Watched::SERVICE, "failover-timeout", "600000"])
        .await;
    begin_full_sync(watched, 2).await;
    promote_second_server(watched).await;
    eventually(SOON, async || watched.named_by(0).await == 1 && watched.named_by(1).await == 1).await;
}

#[tokio::test]
async fn locks_work_while_a_sentinel_is_down_and_the_failovers_leader_waits_for_a_full_sync() {
    let mut watched = watched().await;
    watched.sentinels[2].stop();
    let running = connect(watched.url()).await;
    let held = running.lock("held").ttl(HOUR).acquire().await.unwrap();
    begin_long_failover(&mut watched).await;

    works(&connect(watched.url()).await, "new").await;
    running.lock("running").wait(SOON).run(async {}).await.unwrap();
    held.renew().await.unwrap();
    assert!(reports(&watched.sentinels[0], "failover-state", "reconf_slaves").await);
}

#[tokio::test]
async fn a_failovers_leader_that_gets_no_pong_does_not_vouch_for_the_new_primary() {
    let mut watched = watched().await;
    watched.sentinels[2].stop();
    // With a separate user, the leader can lose its pongs but keep its connection, as it does in a silent partition.
    watched.servers[1].command::<()>(&["ACL", "SETUSER", "leader", "on", "nopass", "&*", "+@all"]).await;
    let login = ["SENTINEL", "SET", Watched::SERVICE, "auth-user", "leader", "auth-pass", "any"];
    watched.sentinels[0].command::<()>(&login).await;
    watched.servers[1].command::<()>(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    begin_long_failover(&mut watched).await;

    watched.servers[1].command::<()>(&["ACL", "SETUSER", "leader", "-ping"]).await;
    eventually(SOON, async || {
        let replicas: Vec<HashMap<String, String>> =
            watched.sentinels[0].command(&["SENTINEL", "REPLICAS", Watched::SERVICE]).await;
        let promoted = replicas.iter().find(|replica| replica["flags"].contains("promoted")).unwrap();
        promoted["flags"] == "slave,promoted" && promoted["last-ok-ping-reply"].parse::<u64>().unwrap() > 2000
    })
    .await;
    let error = connect_with_default_wait(&watched.url()).await.lock("k").acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "of the 3 sentinels");
}

#[tokio::test]
async fn a_user_without_sentinel_replicas_only_lacks_the_vote_of_the_failovers_leader() {
    let mut watched = watched().await;
    let rule =
        "ACL SETUSER app on >secret +sentinel|get-master-addr-by-name +sentinel|master +sentinel|sentinels";
    for sentinel in &watched.sentinels {
        sentinel.command::<()>(&rule.split(' ').collect::<Vec<_>>()).await;
    }
    let url = format!("{}?sentinel_user=app&sentinel_pass=secret", watched.url());
    begin_long_failover(&mut watched).await;
    works(&connect(&url).await, "k").await;

    watched.sentinels[2].stop();
    let error = connect_with_default_wait(&url).await.lock("k").acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::NotReplicated, "only 1 of the 3 sentinels");
}

#[tokio::test]
async fn sentinels_that_were_replaced_do_not_count() {
    let mut watched = watched().await;
    let (_, port): (String, u16) =
        watched.sentinels[0].command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", Watched::SERVICE]).await;
    let earlier = [sentinel_of(port).await, sentinel_of(port).await, sentinel_of(port).await];
    eventually(SOON, || reports(&watched.sentinels[0], "num-other-sentinels", "5")).await;
    drop((earlier, watched.sentinels.pop()));
    watched.sentinels.push(sentinel_of(port).await.0);
    for (sentinel, others) in [(0, "6"), (2, "2")] {
        eventually(SOON, || reports(&watched.sentinels[sentinel], "num-other-sentinels", others)).await;
    }

    // The voters only matter while a replica is missing.
    watched.servers[2].stop();
    let oldest = format!("redis-sentinel://127.0.0.1:{}/{}", watched.sentinels[0].port(), Watched::SERVICE);
    for url in [watched.url(), oldest] {
        works(&connect(url).await, "k").await;
    }
}
