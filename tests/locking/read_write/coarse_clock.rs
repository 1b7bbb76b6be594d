//! A server whose clock can show the same time to consecutive scripts. Dragonfly's scripts only see whole milliseconds.

use distlock::{LockError, LockManager};
use test_support::{RedisServer, RewritingProxy, eventually};

use super::{
    KEY, TIMEOUT, assert_readers_and_writers_take_turns, await_waiters, connect, granted, read, reader,
    reader_count, wait_for, write,
};

/// Replaces `TIME` in each script with a constant, so that any two calls get the same time.
async fn with_stopped_clock(server: &RedisServer) -> RewritingProxy {
    let (seconds, _): (u64, u64) = server.command(&["TIME"]).await;
    RewritingProxy::to(server.port(), move |mut words| {
        if words[0] == b"EVAL" {
            let script = String::from_utf8_lossy(&words[1]);
            words[1] = script.replace("redis.call('TIME')", &format!("{{'{seconds}', '0'}}")).into_bytes();
        }
        words
    })
    .await
}

/// The first reader opens the lock, and the second one joins it.
async fn assert_readers_renew(locks: &LockManager) {
    let readers = [read(locks).await, read(locks).await];
    for reader in readers {
        reader.renew().await.unwrap();
        reader.release().await.unwrap();
    }
    write(locks).await.release().await.unwrap();
}

#[tokio::test]
async fn a_reader_can_renew_before_the_clock_has_moved() {
    let server = RedisServer::start();
    let proxy = with_stopped_clock(&server).await;
    let locks = connect(proxy.url()).await;
    let before = server.calls(&["time"]).await;
    assert_readers_renew(&locks).await;
    assert_eq!(server.calls(&["time"]).await, before, "a script has read the real clock");
}

/// With `replicas`, each acquire is confirmed by an immediate renewal.
#[tokio::test]
async fn a_reader_gets_a_free_key_with_replicas() {
    let server = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]);
    let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &server.port().to_string()]);
    server.command::<()>(&["SET", "copied", "yes"]).await;
    eventually(TIMEOUT, || replica.has("copied")).await;
    let proxy = with_stopped_clock(&server).await;
    assert_readers_renew(&connect(format!("{}?replicas=1", proxy.url())).await).await;
}

#[tokio::test]
async fn a_reader_that_was_force_unlocked_cannot_renew() {
    let server = RedisServer::start();
    let proxy = with_stopped_clock(&server).await;
    let locks = connect(proxy.url()).await;
    let (first, second) = (read(&locks).await, read(&locks).await);
    assert!(locks.break_lock(&locks.inspect(KEY).await.unwrap().unwrap()).await.unwrap());
    let renewed = first.renew().await;
    assert!(matches!(renewed, Err(LockError::Lost { .. })), "while the key is free: {renewed:?}");
    let _later = read(&locks).await;
    let renewed = second.renew().await;
    assert!(matches!(renewed, Err(LockError::Lost { .. })), "while other readers hold the key: {renewed:?}");
    assert_eq!(reader_count(&locks).await, 1);
}

/// Otherwise a force unlock of earlier readers could end the leases of later ones.
#[tokio::test]
async fn readers_that_have_waited_get_new_holder_ids() {
    let server = RedisServer::start();
    let proxy = with_stopped_clock(&server).await;
    let (one, two) = (connect(proxy.url()).await, connect(proxy.url()).await);
    let mut ids = Vec::new();
    for _ in 0..4 {
        let writer = write(&one).await;
        let waiting = wait_for(reader(&two));
        await_waiters(&one, 1).await;
        writer.release().await.unwrap();
        let reading = granted(waiting).await;
        ids.push(one.inspect(KEY).await.unwrap().unwrap().id().unwrap());
        reading.release().await.unwrap();
    }
    // Within one step of the clock, only a few random digits differ, so two IDs can be equal by chance.
    assert!(ids.iter().any(|id| *id != ids[0]), "{ids:?}");
}

/// On a coarse clock, `ZADD XX INCR` tests whether an owner is a reader. Garnet replies 0 instead of nil if it is not.
#[tokio::test]
async fn a_score_of_zero_for_a_missing_member_admits_no_reader() {
    const AS_ON_GARNET: &[u8] = b"local real = redis
        local redis = setmetatable({}, {__index = real})
        function redis.call(...)
          return real.call(...) or ({...})[4] == 'INCR' and '0'
        end
    ";
    let server = RedisServer::start();
    let proxy = RewritingProxy::to(server.port(), |mut words| {
        if words[0] == b"EVAL" {
            words[1] = [AS_ON_GARNET, &words[1]].concat();
        }
        words
    })
    .await;
    assert_readers_and_writers_take_turns(&connect(proxy.url()).await, &connect(proxy.url()).await).await;
}
