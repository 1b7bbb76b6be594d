//! A release hands the key to the first waiter of the server's wait queue, and no waiter delays the others
//! for long.

use std::{
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant, SystemTime},
};

use distlock::LockError;
use test_support::{Proxy, RedisServer, eventually};
use tokio::{sync::oneshot, time::sleep};

use super::{SOON, TIMEOUT, gets, manager, queue_has, queue_length, wait_for, wait_in_queue};
use crate::long_timeouts;

#[tokio::test]
async fn a_release_hands_the_key_over_without_a_request_of_the_waiter() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    let (holder, waiting) = (manager(server.url()).await, manager(proxy.url()).await);
    let held = holder.lock("k").acquire().await.unwrap();
    let waiter = wait_in_queue(&server, &waiting, 1).await;
    // From now on the waiter can receive, and cannot send.
    proxy.let_requests_flow(false);
    held.release().await.unwrap();
    let guard = gets(waiter).await;
    assert!(guard.is_held());
    assert_eq!(queue_length(&server).await, 0);
    proxy.let_requests_flow(true);
    guard.release().await.unwrap();
    assert!(server.keys().await.is_empty());
}

#[tokio::test]
async fn a_handed_over_lease_is_renewed_to_its_whole_ttl() {
    let server = RedisServer::start();
    let (holder, waiting) = (manager(server.url()).await, manager(server.url()).await);
    for renew in [true, false] {
        let held = holder.lock("k").acquire().await.unwrap();
        let waiter = wait_for(waiting.lock("k").renew(renew));
        queue_has(&server, 1).await;
        held.release().await.unwrap();
        let guard = gets(waiter).await;
        eventually(SOON, || async { server.command::<i64>(&["PTTL", "lock:k"]).await > 20_000 }).await;
        eventually(SOON, async || guard.remaining() > Duration::from_secs(20)).await;
        guard.release().await.unwrap();
    }
}

/// By then the lease may be over soon, or may have gone to another owner and come back.
#[tokio::test]
async fn a_lease_that_is_told_late_is_asked_for_before_it_is_used() {
    const TTL: Duration = Duration::from_secs(1);
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    let (holder, waiting) = (manager(server.url()).await, manager(proxy.url()).await);
    let held = holder.lock("k").acquire().await.unwrap();
    let waiter = wait_for(waiting.lock("k").ttl(TTL).renew(false));
    queue_has(&server, 1).await;
    // The answer to its question arrives, and the message of the hand-over does not.
    sleep(TTL / 20).await;
    proxy.let_replies_flow(false);
    held.release().await.unwrap();
    sleep(TTL * 6 / 10).await;
    let delivered = Instant::now();
    proxy.let_replies_flow(true);
    let guard = gets(waiter).await;
    assert!(guard.remaining() + delivered.elapsed() > TTL / 2, "{:?}", guard.remaining());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_waiter_that_leaves_is_skipped_and_leaves_nothing_behind() {
    let server = RedisServer::start();
    let (holder, leaver, waiting) =
        (manager(server.url()).await, manager(server.url()).await, manager(server.url()).await);
    for gap in 0..30 {
        let held = holder.lock("k").wait(SOON).acquire().await.unwrap();
        let first = wait_in_queue(&server, &leaver, 1).await;
        let second = wait_in_queue(&server, &waiting, 2).await;
        // Before or after the key is handed over to it.
        first.abort();
        sleep(Duration::from_micros(gap * 20)).await;
        held.release().await.unwrap();
        gets(second).await.release().await.unwrap();
    }
    let held = holder.lock("k").wait(SOON).acquire().await.unwrap();
    let busy = leaver.lock("k").wait(Duration::from_millis(100)).acquire().await;
    assert!(matches!(busy, Err(LockError::Busy { .. })), "{busy:?}");
    queue_has(&server, 0).await;
    held.release().await.unwrap();
    eventually(SOON, || async { server.keys().await.is_empty() }).await;
}

#[tokio::test]
async fn a_waiter_whose_process_died_is_skipped() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    let held = manager(server.url()).await.lock("k").acquire().await.unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let network_of_dying = Proxy::to(server.port()).await;
    let url = network_of_dying.url();
    runtime.spawn(async { manager(url).await.lock("k").wait_forever().acquire().await });
    queue_has(&server, 1).await;
    let waiter = wait_in_queue(&server, &manager(proxy.url()).await, 2).await;
    // The other waiter can receive, and cannot send: it would remove the entry.
    proxy.let_requests_flow(false);
    // The library's thread dies with a process. Here it survives the runtime, and would remove the entry too.
    network_of_dying.let_requests_flow(false);
    network_of_dying.cut();
    runtime.shutdown_background();
    one_subscriber_is_left(&server).await;
    assert_eq!(queue_length(&server).await, 2, "the entry of the dead process is still there");
    held.release().await.unwrap();
    drop(gets(waiter).await);
}

/// A monitoring program listens to every channel.
#[tokio::test]
async fn dead_waiters_cost_no_time_while_a_client_listens_to_all_channels() {
    let server = RedisServer::start();
    let client = redis::Client::open(format!("{}?protocol=resp3", server.url())).unwrap();
    let config = long_timeouts::config().set_push_sender(|_| Ok::<_, ()>(()));
    let mut monitor = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    monitor.psubscribe("*").await.unwrap();
    let held = manager(server.url()).await.lock("k").acquire().await.unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let network_of_dying = Proxy::to(server.port()).await;
    for waiters in 1..=3 {
        let url = network_of_dying.url();
        runtime.spawn(async { manager(url).await.lock("k").wait_forever().acquire().await });
        queue_has(&server, waiters).await;
    }
    let waiter = wait_in_queue(&server, &manager(server.url()).await, 4).await;
    // The library's thread dies with a process. Here it survives the runtime, and would remove the entries.
    network_of_dying.let_requests_flow(false);
    network_of_dying.cut();
    runtime.shutdown_background();
    one_subscriber_is_left(&server).await;
    assert_eq!(queue_length(&server).await, 4, "the entries of the dead processes are still there");
    held.release().await.unwrap();
    // A hand-over to one of them would block the key for its TTL.
    gets(waiter).await.release().await.unwrap();
}

/// The first waiter hangs for longer than waiters may be silent: another gets the key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_that_hangs_is_passed_over() {
    let server = Arc::new(RedisServer::start());
    let held = manager(server.url()).await.lock("k").acquire().await.unwrap();
    let (stop, stopped) = mpsc::channel::<()>();
    let (hang, hangs) = oneshot::channel();
    let its_server = Arc::clone(&server);
    let hanging = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let waiter = wait_for(manager(its_server.url()).await.lock("k"));
            queue_has(&its_server, 1).await;
            // Blocks the only thread of the runtime.
            hang.send(()).unwrap();
            let _ = stopped.recv();
            waiter.await.unwrap().release().await.unwrap();
            Instant::now()
        })
    });
    hangs.await.unwrap();
    let waiter = wait_in_queue(&server, &manager(server.url()).await, 2).await;
    sleep(Duration::from_secs(4)).await;
    held.release().await.unwrap();
    let guard = gets(waiter).await;
    drop(stop);
    sleep(Duration::from_millis(300)).await;
    assert!(guard.is_held());
    let ended = Instant::now();
    guard.release().await.unwrap();
    let other = tokio::task::spawn_blocking(move || hanging.join().unwrap());
    assert!(gets(other).await > ended, "two holders");
}

#[tokio::test]
async fn a_deleted_key_is_found_free_by_its_waiters() {
    let server = RedisServer::start();
    let (holder, locks) = (manager(server.url()).await, manager(server.url()).await);
    let _held = holder.lock("k").acquire().await.unwrap();
    let waiter = wait_in_queue(&server, &locks, 1).await;
    server.command::<u8>(&["DEL", "lock:k"]).await;
    let guard = gets(waiter).await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn waiters_poll_a_server_that_cannot_hand_over() {
    let no_hello = RedisServer::start_with(&["--rename-command", "HELLO", "\"\""]);
    let no_messages = RedisServer::start();
    no_messages.command::<()>(&["ACL", "SETUSER", "default", "-subscribe"]).await;
    let no_order = RedisServer::start();
    no_order.command::<()>(&["ACL", "SETUSER", "default", "-zadd"]).await;
    let no_counts = RedisServer::start();
    no_counts.command::<()>(&["ACL", "SETUSER", "default", "-pubsub"]).await;
    for server in [no_hello, no_messages, no_order, no_counts] {
        let (holder, waiting) = (manager(server.url()).await, manager(server.url()).await);
        let held = holder.lock("k").acquire().await.unwrap();
        let waiter = wait_for(waiting.lock("k"));
        sleep(Duration::from_millis(100)).await;
        held.release().await.unwrap();
        gets(waiter).await.release().await.unwrap();
        assert!(server.keys().await.is_empty());
    }
}

#[tokio::test]
async fn a_release_hands_its_key_to_no_waiter_of_another_key() {
    let server = RedisServer::start();
    let bare = async || long_timeouts::builder().url(server.url()).namespace("").connect().await.unwrap();
    let (holder, waiting) = (bare().await, bare().await);
    let (one, other) =
        (holder.lock("k").acquire().await.unwrap(), holder.lock("{k}").acquire().await.unwrap());
    let mut waiter = wait_for(waiting.lock("{k}"));
    eventually(SOON, || async { server.keys().await.iter().any(|key| key.starts_with("{k}\u{1f}")) }).await;
    one.release().await.unwrap();
    let early = tokio::time::timeout(Duration::from_millis(100), &mut waiter).await;
    assert!(early.is_err(), "the release of `k` wakes no waiter of `{{k}}`");
    assert!(!server.has("k").await);
    other.release().await.unwrap();
    gets(waiter).await.release().await.unwrap();
}

/// An administrator changes the access rules in two steps.
#[tokio::test]
async fn wait_queues_are_used_again_some_time_after_a_refusal() {
    let server = RedisServer::start();
    let (holder, waiting) = (manager(server.url()).await, manager(server.url()).await);
    server.command::<()>(&["ACL", "SETUSER", "default", "-subscribe"]).await;
    let held = holder.lock("k").acquire().await.unwrap();
    server.command::<()>(&["ACL", "LOG", "RESET"]).await;
    let waiter = wait_for(waiting.lock("k"));
    eventually(SOON, async || !server.command::<Vec<redis::Value>>(&["ACL", "LOG"]).await.is_empty()).await;
    let listens = || async { !server.command::<Vec<String>>(&["PUBSUB", "CHANNELS"]).await.is_empty() };
    assert!(!listens().await, "the waiter polls");
    server.command::<()>(&["ACL", "SETUSER", "default", "+subscribe"]).await;
    eventually(TIMEOUT, listens).await;
    held.release().await.unwrap();
    gets(waiter).await.release().await.unwrap();
}

/// The message is late, and the server refuses the queue by the time at which the waiter asks again.
#[tokio::test]
async fn a_waiter_that_finds_its_hand_over_by_polling_has_its_whole_ttl_and_keeps_it() {
    let server = RedisServer::start();
    let (one, other) = (manager(server.url()).await, manager(server.url()).await);
    let _held = one.lock("k").acquire().await.unwrap();
    let waiter = wait_in_queue(&server, &other, 1).await;
    let (owner, channel) = first_waiter(&server).await;
    server.command::<()>(&["ACL", "SETUSER", "default", "-time"]).await;
    // A hand-over of 20 s ago.
    server.command::<()>(&["SET", "lock:k", &format!("{owner} +"), "PX", "10000"]).await;
    let guard = gets(waiter).await;
    let on_server = Duration::from_millis(server.command(&["PTTL", "lock:k"]).await);
    assert!(guard.remaining() < on_server, "{guard:?}, and the server has {on_server:?}");
    server.command::<()>(&["PUBLISH", &channel, &format!("- {owner} lock:k")]).await;
    // The first answer comes behind the message, and the second one behind a release that it has caused.
    for _ in 0..2 {
        guard.renew().await.expect("the message does not make its process release the key");
    }
}

#[tokio::test]
async fn a_message_for_an_earlier_wait_is_no_lease() {
    let server = RedisServer::start();
    let (one, other) = (manager(server.url()).await, manager(server.url()).await);
    let _held = one.lock("k").acquire().await.unwrap();
    let gives_up = wait_in_queue(&server, &other, 1).await;
    let (owner, channel) = first_waiter(&server).await;
    gives_up.abort();
    queue_has(&server, 0).await;
    let waiter = wait_in_queue(&server, &other, 1).await;
    other.inspect("k").await.unwrap(); // behind the answer to its question
    server.command::<()>(&["PUBLISH", &channel, &format!("- {owner} lock:k")]).await;
    other.inspect("k").await.unwrap(); // behind the message
    assert!(!waiter.is_finished());
}

/// The lease of the message has lapsed, and the owner was given the key once more.
#[tokio::test]
async fn the_token_of_a_lease_that_is_told_late_is_that_of_the_answer() {
    let server = RedisServer::start();
    let (one, other) = (manager(server.url()).await, manager(server.url()).await);
    let held = one.lock("k").fenced().acquire().await.unwrap();
    let token = held.fencing_token().unwrap().value();
    let waiter = wait_for(other.lock("k").fenced().ttl(Duration::from_secs(2)).renew(false));
    queue_has(&server, 1).await;
    let (owner, channel) = first_waiter(&server).await;
    let counter = server.fencing_counter_of("lock:k").await.unwrap();
    sleep(Duration::from_millis(200)).await;
    server.command::<()>(&["MSET", &counter, &(token + 3).to_string(), "lock:k", &owner]).await;
    server.command::<()>(&["PUBLISH", &channel, &format!("{} {owner} lock:k", token + 1)]).await;
    assert_eq!(gets(waiter).await.fencing_token().unwrap().value(), token + 3);
}

/// It has waited in its process before its owner token was drawn, and on the server after that.
#[tokio::test]
async fn a_holder_that_has_waited_is_shown_since_its_grant() {
    let server = RedisServer::start();
    let (one, other) = (manager(server.url()).await, manager(server.url()).await);
    let held = one.lock("k").acquire().await.unwrap();
    let first = wait_in_queue(&server, &other, 1).await;
    let second = wait_for(other.lock("k"));
    let (mut held, long) = (Some(held), Duration::from_millis(1100));
    for waiter in [first, second] {
        sleep(long).await;
        let before = SystemTime::now();
        held.take().unwrap().release().await.unwrap();
        held = Some(gets(waiter).await);
        let since = one.inspect("k").await.unwrap().unwrap().since.unwrap();
        assert!((before - long / 2..SystemTime::now() + long / 2).contains(&since), "{since:?}, {before:?}");
    }
}

/// The owner and the channel of the first waiter for the key `k`.
async fn first_waiter(server: &RedisServer) -> (String, String) {
    let queue = server.wait_queue_of("lock:k").await.unwrap();
    let entries: Vec<String> = server.command(&["ZRANGE", &queue, "0", "0"]).await;
    let words: Vec<_> = entries[0].split(' ').collect();
    (words[..2].join(" "), words[6].to_owned())
}

/// Waits until the server has noticed that the connections of all waiters but one are closed.
async fn one_subscriber_is_left(server: &RedisServer) {
    eventually(SOON, async || server.command::<Vec<String>>(&["PUBSUB", "CHANNELS"]).await.len() == 1).await;
}
