//! Readers on Redis with restricted permissions, with replicas, with sentinels and on a cluster.

use distlock::{LockError, LockManager, StoreErrorKind};
use futures_util::future::join_all;
use test_support::{RedisCluster, RedisServer, Watched, eventually};

use super::{
    REDIS_KEY, TIMEOUT, assert_readers_and_writers_take_turns, connect, granted, read, reader, reader_count,
    wait_for, writer,
};

async fn assert_turns_at(url: String) {
    let (one, two) = (connect(url.clone()).await, connect(url).await);
    assert_readers_and_writers_take_turns(&one, &two).await;
}

#[tokio::test]
async fn the_documented_acl_rules_are_enough() {
    let rules = crate::acl_rule::without_info();
    let server = RedisServer::start();
    server.command::<()>(&rules.split_whitespace().collect::<Vec<_>>()).await;
    assert_turns_at(format!("redis://locks:secret@127.0.0.1:{}/", server.port())).await;
    assert!(
        server.calls(&["publish"]).await >= 2 + server.calls(&["subscribe"]).await,
        "both waiters were notified"
    );
}

#[tokio::test]
async fn readers_and_writers_poll_without_pub_sub() {
    let server = RedisServer::start();
    server.command::<()>(&["ACL", "SETUSER", "default", "-publish", "-subscribe", "-pubsub"]).await;
    let (one, two) = (connect(server.url()).await, connect(server.url()).await);
    let await_polls = async |command: &str| {
        let before = server.calls(&[command]).await;
        eventually(TIMEOUT, async || server.calls(&[command]).await >= before + 5).await;
    };

    let (first, last) = (read(&one).await, read(&two).await);
    let waiting_writer = wait_for(writer(&two));
    first.release().await.unwrap();
    await_polls("set").await;
    assert!(!waiting_writer.is_finished());
    last.release().await.unwrap();
    let writing = granted(waiting_writer).await;

    let waiting_readers = [&one, &one, &two].map(reader).map(wait_for);
    await_polls("evalsha").await;
    assert!(!waiting_readers.iter().any(tokio::task::JoinHandle::is_finished));
    writing.release().await.unwrap();
    let guards = join_all(waiting_readers.map(granted)).await;
    assert_eq!(reader_count(&one).await, 3);
    for guard in guards {
        guard.release().await.unwrap();
    }
    assert_eq!(server.keys().await, [""; 0]);
}

#[tokio::test]
async fn a_reader_that_could_not_release_does_not_acquire() {
    let server = RedisServer::start();
    for denied in ["-zadd", "-zrange", "-zrem"] {
        server.command::<()>(&["ACL", "SETUSER", "default", "+@all", denied]).await;
        let error = reader(&connect(server.url()).await).acquire().await.unwrap_err();
        assert_eq!(server.keys().await, [""; 0], "{denied}: {error}");
    }
}

#[tokio::test]
async fn readers_work_without_zcard() {
    let server = RedisServer::start();
    server.command::<()>(&["ACL", "SETUSER", "default", "-zcard"]).await;
    let locks = connect(server.url()).await;
    for guard in [read(&locks).await, read(&locks).await] {
        guard.release().await.unwrap();
    }
    assert_eq!(server.keys().await, [""; 0]);
}

#[tokio::test]
async fn with_replicas_a_reader_starts_only_when_its_lease_is_replicated() {
    let primary = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]);
    let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &primary.port().to_string()]);
    eventually(TIMEOUT, async || primary.replicas().await == 1).await;
    let url = format!("{}?replicas=1", primary.url());
    assert_turns_at(url.clone()).await;

    let locks = LockManager::connect(url + "&response_timeout=3s").await.unwrap();
    replica.pause();
    let error = reader(&locks).acquire().await.unwrap_err();
    let LockError::Store { source, .. } = &error else { panic!("{error}") };
    assert_eq!(source.kind(), StoreErrorKind::NotReplicated);
    assert!(!primary.has(REDIS_KEY).await, "the lease was not released");
}

#[tokio::test]
async fn readers_and_writers_take_turns_on_a_cluster() {
    let cluster = RedisCluster::start();
    assert_turns_at(cluster.url()).await;
    assert_eq!(cluster.keys(), [""; 0]);
}

#[tokio::test]
async fn readers_and_writers_take_turns_with_sentinels() {
    let watched = Watched::start_with_gates(&[]).await;
    assert_turns_at(watched.url()).await;
}
