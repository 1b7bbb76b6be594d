//! Waiters that a server takes for dead get the key all the same, because they ask by themselves.

use std::time::Duration;

use test_support::{RedisServer, RewritingProxy, Words, eventually, in_time};
use tokio::{task::JoinSet, time::sleep};

use super::{SOON, manager, queue_has, queue_length};

/// Starts three waiters of three processes, each of which takes the key once. Waits until each has asked.
async fn three_waiters(server: &RedisServer, url: String) -> JoinSet<()> {
    let mut waiters = JoinSet::new();
    for _ in 0..3 {
        let locks = manager(url.clone()).await;
        let before = server.scripts().await;
        waiters.spawn(async move { locks.lock("k").wait_forever().run(async {}).await.unwrap() });
        eventually(SOON, || async { server.scripts().await > before }).await;
    }
    waiters
}

/// Moves the arrival of every entry by so many microseconds, as a step of the server's clock does.
const STEP_THE_CLOCK: &str = "for _, key in ipairs(redis.call('KEYS', 'lock:k*')) do \
     local kind = redis.call('TYPE', key).ok \
     for _, entry in ipairs(kind == 'zset' and redis.call('ZRANGE', key, 0, -1) or {}) do \
     redis.call('ZINCRBY', key, ARGV[1], entry) end end";

/// A step of more than 3.6 s makes the waiters look dead. The server skips them once, and they repeat their
/// requests within 1.2 s.
#[tokio::test]
async fn waiters_come_back_after_a_step_of_the_server_s_clock() {
    let server = RedisServer::start();
    let held = manager(server.url()).await.lock("k").acquire().await.unwrap();
    let waiters = three_waiters(&server, server.url()).await;
    queue_has(&server, 3).await;
    server.command::<()>(&["EVAL", STEP_THE_CLOCK, "0", "-4000000"]).await;
    held.release().await.unwrap();
    in_time(SOON * 2, waiters.join_all()).await;
    assert_eq!(server.keys().await, [""; 0]);
}

/// The order is only restored once each waiter has repeated its request.
#[tokio::test]
async fn a_waiter_keeps_its_place_when_the_server_s_clock_is_set_back() {
    let server = RedisServer::start();
    let held = manager(server.url()).await.lock("k").acquire().await.unwrap();
    let locks = manager(server.url()).await;
    let waiter = tokio::spawn(async move { locks.lock("k").wait_forever().run(async {}).await });
    queue_has(&server, 1).await;
    server.command::<()>(&["EVAL", STEP_THE_CLOCK, "0", "60000000"]).await;
    let mut others = JoinSet::new();
    for _ in 0..3 {
        let locks = manager(server.url()).await;
        others.spawn(async move {
            loop {
                locks.lock("k").wait_forever().run(sleep(Duration::from_millis(2))).await.unwrap();
            }
        });
    }
    queue_has(&server, 4).await;
    held.release().await.unwrap();
    in_time(SOON, waiter).await.unwrap().unwrap();
}

/// The server sees no subscriber, so each release skips the waiters. They acquire the key with their own
/// requests.
#[tokio::test]
async fn waiters_get_the_key_behind_a_proxy_that_subscribes_on_another_node() {
    let server = RedisServer::start();
    // The server does not know of its subscriptions, as if they were made at another node.
    let subscribes_elsewhere = |mut words: Words| {
        if words[0] == b"SUBSCRIBE" {
            words[1].push(b'x');
        }
        words
    };
    let proxy = RewritingProxy::to(server.port(), subscribes_elsewhere).await;
    let held = manager(server.url()).await.lock("k").acquire().await.unwrap();
    let waiters = three_waiters(&server, proxy.url()).await;
    let told = server.calls(&["publish"]).await;
    held.release().await.unwrap();
    assert_eq!(queue_length(&server).await, 0, "the server takes them for dead");
    in_time(SOON * 2, waiters.join_all()).await;
    assert_eq!(server.calls(&["publish"]).await, told);
}
