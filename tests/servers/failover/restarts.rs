//! The holders of a server that restarts without its data learn of that before their keys are granted again.

use std::time::Duration;

use distlock::{LockManager, StoreErrorKind};
use test_support::{RedisServer, eventually, in_time};
use tokio::task::spawn_blocking;

use super::{HOUR, SOON, assert_fails, connect, works};
use crate::cluster::start_stable;

/// Takes the key with a second manager after `restart`, and checks that the holder has noticed by then.
async fn assert_no_overlap(url: &str, key: &str, restart: impl FnOnce()) {
    let (holder, other) = (connect(url).await, connect(url).await);
    let held = holder.lock(key).ttl(HOUR).acquire().await.unwrap();
    restart();
    let _next = other.lock(key).wait(SOON).acquire().await.unwrap();
    assert!(!held.is_held(), "the key has two holders");
}

#[tokio::test]
async fn a_holder_learns_of_its_loss_before_the_key_is_granted_again() {
    let mut server = RedisServer::start();
    assert_no_overlap(&server.url(), "k", || server.restart()).await;
}

#[tokio::test]
async fn the_same_holds_on_a_cluster_without_replicas() {
    let mut cluster = spawn_blocking(start_stable).await.unwrap();
    let (locks, key) = (connect(cluster.url()).await, cluster.name_at("k", 0).await);
    let held = locks.lock(key).ttl(HOUR).acquire().await.unwrap();
    cluster.servers_mut()[0].restart();
    // The node itself rejects commands for its first 2 s.
    in_time(SOON, held.lost()).await;
}

#[tokio::test]
async fn only_a_manager_that_knew_the_earlier_run_pauses() {
    let mut server = RedisServer::start();
    let known = connect(server.url()).await;
    server.restart();
    works(&connect(server.url()).await, "k").await;
    // So short a lease cannot wait for the end of the pause.
    let error = known.lock("k").ttl(Duration::from_secs(1)).acquire().await.unwrap_err();
    assert_fails(&error, StoreErrorKind::Unavailable, "has restarted");
}

#[tokio::test]
async fn the_first_call_of_an_idle_process_waits_for_the_end_of_the_pause() {
    let mut server = RedisServer::start();
    let (holder, idle, job) =
        (connect(server.url()).await, connect(server.url()).await, connect(server.url()).await);
    let held = holder.lock("k").ttl(HOUR).acquire().await.unwrap();
    server.restart();
    let (next, done) = tokio::join!(
        async { idle.lock("k").acquire().await.map(|_next| held.is_held()) },
        job.lock("job").once(HOUR).acquire_once()
    );
    assert!(!next.unwrap(), "the key has two holders");
    done.unwrap().complete().await.unwrap();
}

#[tokio::test]
async fn a_server_with_an_aof_grants_at_once_and_its_holders_still_renew() {
    // The test server's files do not outlast a restart.
    let mut server = RedisServer::start_with(&["--appendonly", "yes"]);
    let locks = connect(server.url()).await;
    let held = locks.lock("held").ttl(HOUR).acquire().await.unwrap();
    server.restart();
    works(&locks, "k").await;
    in_time(SOON, held.lost()).await;
}

#[tokio::test]
async fn a_disconnect_alone_renews_nothing_and_only_a_holder_reconnects() {
    let server = RedisServer::start();
    let named = async |name| -> LockManager { connect(format!("{}?owner={name}", server.url())).await };
    let (holder, _idle) = (named("holder").await, named("idle").await);
    let _held = holder.lock("held").ttl(HOUR).acquire().await.unwrap();
    let scripts = server.scripts().await;
    let is_connected =
        async |name| server.command::<String>(&["CLIENT", "LIST"]).await.contains(&format!("name={name} "));
    for _ in 0..3 {
        server.close_connections().await;
        eventually(SOON, || is_connected("holder")).await;
    }
    assert_eq!(server.scripts().await, scripts);
    assert!(!is_connected("idle").await);
    works(&holder, "k").await;
}
