//! What readers and writers send to Redis, and what they leave there.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use test_support::{Proxy, RedisServer, RewritingProxy, eventually};
use tokio::task::JoinHandle;

use super::{
    REDIS_KEY, TIMEOUT, assert_readers_and_writers_take_turns, await_waiters, client::Client, connect,
    granted, is_busy, read, reader, reader_count, wait_for, write, writer,
};
use crate::long_timeouts;

#[tokio::test]
async fn a_writer_sends_the_commands_of_a_plain_lock() {
    let server = RedisServer::start();
    let sent = Arc::<Mutex<Vec<Vec<String>>>>::default();
    let log = Arc::clone(&sent);
    let proxy = RewritingProxy::to(server.port(), move |words| {
        log.lock()
            .unwrap()
            .push(words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect());
        words
    })
    .await;
    let (writers, readers) = (connect(proxy.url()).await, connect(server.url()).await);

    let reading = read(&readers).await;
    let waiting = wait_for(writer(&writers));
    await_waiters(&readers, 1).await;
    reading.release().await.unwrap();
    let writing = granted(waiting).await;
    writing.renew().await.unwrap();
    writing.release().await.unwrap();
    // The first cycle loads the release script.
    for key in ["first", "free"] {
        writers.lock(key).wait(TIMEOUT).run(async {}).await.unwrap();
    }

    let sent = sent.lock().unwrap();
    assert!(!sent.iter().flatten().any(|word| word.contains("\u{1f}s")), "the readers' key is in {sent:?}");
    let cycle: Vec<_> = sent.iter().filter(|words| words.iter().any(|word| word == "lock:free")).collect();
    let [acquire, _release] = cycle[..] else { panic!("{cycle:?}") };
    assert_eq!(acquire[..2], ["SET", "lock:free"]);
    assert_eq!(acquire[3..], ["NX", "PX", "600000"]);
}

#[tokio::test]
async fn readers_and_a_plain_set_nx_exclude_each_other() {
    let server = RedisServer::start();
    let locks = connect(server.url()).await;
    let set_nx =
        async || server.command::<Option<String>>(&["SET", REDIS_KEY, "another library", "NX"]).await;
    let (first, last) = (read(&locks).await, read(&locks).await);
    first.release().await.unwrap();
    assert_eq!(set_nx().await, None);
    last.release().await.unwrap();
    assert_eq!(set_nx().await.as_deref(), Some("OK"));
    assert!(is_busy(reader(&locks)).await);
}

#[tokio::test]
async fn three_hundred_waiting_readers_start_within_five_round_trips() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    let (locks, rival) = (connect(proxy.url()).await, connect(server.url()).await);
    // The first wait also subscribes and loads the script.
    reader(&locks).wait(TIMEOUT).run(async {}).await.unwrap();
    let writing = write(&rival).await;
    let before = server.scripts().await;
    let waiting: Vec<_> = (0..300).map(|_| wait_for(reader(&locks))).collect();
    // Each reader is refused once.
    eventually(TIMEOUT, async || server.scripts().await >= before + 300).await;
    await_waiters(&rival, 1).await;
    // This reply follows the refusals.
    assert_eq!(reader_count(&locks).await, 0);

    proxy.let_replies_flow(false);
    writing.release().await.unwrap();
    // Each round delivers the replies that were held back, and then the requests that they cause.
    for _ in 0..5 {
        let held_back = proxy.requests_held_back().len();
        proxy.let_requests_flow(false);
        proxy.let_replies_flow(true);
        eventually(TIMEOUT, async || {
            proxy.requests_held_back().len() > held_back || waiting.iter().all(JoinHandle::is_finished)
        })
        .await;
        proxy.let_replies_flow(false);
        proxy.let_requests_flow(true);
        // The proxy forwards the requests during this await.
        if reader_count(&rival).await == 300 {
            return;
        }
    }
    eventually(TIMEOUT, async || reader_count(&rival).await == 300).await;
}

#[tokio::test]
async fn released_readers_leave_no_key_behind() {
    let server = RedisServer::start();
    let (one, two) = (connect(server.url()).await, connect(server.url()).await);
    assert_readers_and_writers_take_turns(&one, &two).await;
    assert_eq!(server.keys().await, [""; 0]);
}

#[tokio::test]
async fn dead_readers_leave_no_key_behind() {
    let server = RedisServer::start();
    let store = long_timeouts::open(&server.url()).unwrap();
    for _ in 0..2 {
        Client::reader(&store).holding(Duration::from_millis(200)).await;
    }
    eventually(TIMEOUT, async || server.keys().await.is_empty()).await;
}
