//! A stale sentinel cannot outvote the others, and two addresses of one server are no tie.

use std::time::Duration;

use distlock::{LockError, StoreErrorKind};
use test_support::{DelayingProxy, Delays, RedisServer, Watched, eventually};

use super::{SOON, asking::sentinels_naming, refusal, works};
use crate::{acl_rule, long_timeouts};

/// Makes a sentinel report another address.
pub(super) async fn report(sentinel: &RedisServer, host: &str, port: u16) {
    sentinel.command::<()>(&["SENTINEL", "REMOVE", Watched::SERVICE]).await;
    sentinel.command::<()>(&["SENTINEL", "MONITOR", Watched::SERVICE, host, &port.to_string(), "2"]).await;
}

#[tokio::test]
async fn two_distant_sentinels_outvote_a_near_one() {
    let (old, new) = (RedisServer::start(), RedisServer::start());
    let (sentinels, _) = sentinels_naming(&[&old, &new, &new], &[]).await;
    let delays = Delays { connect: Duration::from_millis(300), ..Delays::default() };
    let second = DelayingProxy::to(sentinels[1].port(), delays).await;
    let third = DelayingProxy::to(sentinels[2].port(), delays).await;
    let hosts = [sentinels[0].port(), second.port(), third.port()].map(|port| format!("127.0.0.1:{port}"));
    let url = format!("redis-sentinel://{}/{}", hosts.join(","), Watched::SERVICE);

    let _held = long_timeouts::connect(new.url()).await.unwrap().lock("k").acquire().await.unwrap();
    let second_grant = long_timeouts::connect(url).await.unwrap().lock("k").acquire_or_none().await.unwrap();
    assert!(second_grant.is_none());
}

#[tokio::test]
async fn a_tie_is_a_transient_error_that_names_both_servers() {
    let (mut old, new) = (RedisServer::start(), RedisServer::start());
    let (mut sentinels, url) = sentinels_naming(&[&old, &new, &new], &[]).await;
    sentinels[2].stop();
    let addresses = [old.port(), new.port()].map(|port| format!("127.0.0.1:{port}"));
    let assert_tie = async || {
        let (kind, message) = refusal(&url).await;
        assert_eq!(kind, Some(StoreErrorKind::Unreachable), "{message}");
        assert!(addresses.iter().all(|address| message.contains(address)), "{message}");
    };
    assert_tie().await;
    old.pause();
    assert_tie().await;
    old.stop();
    assert_tie().await;
}

#[tokio::test]
async fn a_connected_manager_grants_nothing_during_a_tie() {
    let (old, new) = (RedisServer::start(), RedisServer::start());
    let (sentinels, url) = sentinels_naming(&[&old, &old], &[]).await;
    let locks = long_timeouts::connect(&url).await.unwrap();
    let held = locks.lock("held").acquire().await.unwrap();
    let switch = async |sentinel: &RedisServer| {
        report(sentinel, "127.0.0.1", new.port()).await;
        // The manager subscribes again, and then queries all sentinels.
        sentinel.command::<()>(&["CLIENT", "KILL", "TYPE", "pubsub"]).await;
    };
    let is_tie = |error: LockError| format!("{error:?}").contains("disagree");

    switch(&sentinels[0]).await;
    eventually(SOON, async || locks.lock("k").acquire().await.is_err_and(is_tie)).await;
    assert!(held.renew().await.is_err_and(is_tie));

    switch(&sentinels[1]).await;
    let _guard = locks.lock("later").wait(SOON).acquire().await.unwrap();
    assert!(new.has("lock:later").await);
}

/// This user can only write the test's key, so only the name's lookup can show that there is one server.
#[tokio::test]
async fn a_name_and_an_address_of_one_server_are_no_tie() {
    let server = RedisServer::start_with(&["--user", "app", "on", ">secret", "~lock:k*", "+@all"]);
    let (sentinels, url) = sentinels_naming(&[&server, &server], &[]).await;
    for setting in ["resolve-hostnames", "announce-hostnames"] {
        sentinels[0].command::<()>(&["SENTINEL", "CONFIG", "SET", setting, "yes"]).await;
    }
    report(&sentinels[0], "localhost", server.port()).await;
    works(&long_timeouts::connect(url.replace("://", "://app:secret@")).await.unwrap()).await;
}

#[tokio::test]
async fn two_addresses_of_one_server_outvote_another_server_with_the_manuals_acl() {
    let (old, new) = (RedisServer::start(), RedisServer::start());
    for server in [&old, &new] {
        server.command::<()>(&acl_rule::without_info().split(' ').collect::<Vec<_>>()).await;
    }
    let other_address = DelayingProxy::to(new.port(), Delays::default()).await;
    let (mut sentinels, url) = sentinels_naming(&[&old, &new, &new], &[]).await;
    report(&sentinels[2], "127.0.0.1", other_address.port()).await;
    let url = format!("{}?replicas=0", url.replace("://", "://locks:secret@"));

    let _held = long_timeouts::connect(&url).await.unwrap().lock("k").acquire().await.unwrap();
    assert!(new.has("lock:k").await);
    sentinels[0].stop();
    assert!(long_timeouts::connect(&url).await.unwrap().lock("k").acquire_or_none().await.unwrap().is_none());

    // The keys that identify a server are not listed as locks, and expire.
    let mut holders = long_timeouts::connect(new.url()).await.unwrap().list("");
    assert_eq!(holders.next().await.unwrap().unwrap().key, "k");
    assert!(holders.next().await.is_none());
    eventually(SOON, async || old.keys().await.is_empty()).await;
}
