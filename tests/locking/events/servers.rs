//! Events about servers that weaken a promise or a wait queue.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use distlock::LockManager;
use test_support::{RedisServer, RewritingProxy, Words, eventually};
use tracing::Level;

use super::{recorder::Recorder, run};
use crate::long_timeouts;

/// Waiters poll for five seconds before the wait queues are tried again.
const POLLING: Duration = Duration::from_secs(15);

/// Waits for a key that is held, for a moment.
async fn wait(locks: &LockManager) {
    locks.lock("k").wait(Duration::from_millis(200)).acquire().await.unwrap_err();
}

#[test]
fn refused_wait_queues_are_reported_and_so_is_their_return() {
    let (recorder, _guard) = Recorder::start();
    let server = RedisServer::start();
    run(async {
        let locks = long_timeouts::connect(server.url()).await.unwrap();
        std::mem::forget(locks.lock("k").acquire().await.unwrap());
        server.command::<()>(&["ACL", "SETUSER", "default", "-zadd"]).await;
        wait(&locks).await;
        wait(&locks).await;
        server.command::<()>(&["ACL", "SETUSER", "default", "+zadd"]).await;
        eventually(POLLING, async || {
            wait(&locks).await;
            recorder.has("wait queues are available again")
        })
        .await;
    });
    let refused = recorder.events("server rejected a wait queue command; falling back to polling");
    let [refused] = &refused[..] else { panic!("one event: {refused:?}") };
    assert_eq!((refused.level, refused.field("key")), (Level::WARN, "k"));
    assert!(refused.field("error").contains("`+zadd`"), "{refused:?}");
    let [back] = &recorder.events("wait queues are available again")[..] else { panic!("one event") };
    assert_eq!(back.level, Level::INFO);
}

#[test]
fn a_lack_of_resp3_is_reported_once_and_so_is_its_end() {
    let (recorder, _guard) = Recorder::start();
    let server = RedisServer::start();
    run(async {
        let has_resp3 = Arc::new(AtomicBool::new(false));
        let passes = Arc::clone(&has_resp3);
        let rewrite = move |words: Words| {
            if words[0] != b"HELLO" || passes.load(SeqCst) { words } else { Words::new() }
        };
        let proxy = RewritingProxy::to(server.port(), rewrite).await;
        let locks = long_timeouts::connect(proxy.url()).await.unwrap();
        std::mem::forget(locks.lock("k").acquire().await.unwrap());
        wait(&locks).await;
        server.close_connections().await;
        wait(&locks).await;
        has_resp3.store(true, SeqCst);
        eventually(POLLING, async || {
            wait(&locks).await;
            recorder.has("wait queues are available again")
        })
        .await;
        wait(&locks).await;
    });
    let polling = recorder.events("failed to connect with RESP3; falling back to polling");
    let [polling] = &polling[..] else { panic!("one event: {polling:?}") };
    assert_eq!(polling.level, Level::WARN);
    assert!(polling.field("server").starts_with("127.0.0.1:"), "{polling:?}");
    assert_eq!(recorder.events("wait queues are available again").len(), 1);
}

#[test]
fn a_queue_that_the_access_rules_leave_out_is_reported_once() {
    let (recorder, _guard) = Recorder::start();
    let server = RedisServer::start();
    run(async {
        let user = ["ACL", "SETUSER", "locks", "on", ">secret", "allchannels", "~lock:k", "+@all"];
        server.command::<()>(&user).await;
        let _held = long_timeouts::connect(server.url()).await.unwrap().lock("k").acquire().await.unwrap();
        let url = format!("redis://locks:secret@127.0.0.1:{}/", server.port());
        let locks = long_timeouts::connect(&url).await.unwrap();
        for _ in 0..2 {
            wait(&locks).await;
        }
    });
    let uncovered = recorder.events("server rejected a wait queue command; falling back to polling");
    let [event] = &uncovered[..] else { panic!("one event: {uncovered:?}") };
    assert_eq!((event.level, event.field("key")), (Level::WARN, "k"));
    assert!(event.field("error").contains("`~lock:k*`"), "{event:?}");
}

#[test]
fn a_key_that_another_library_takes_is_reported_once() {
    let (recorder, _guard) = Recorder::start();
    let server = RedisServer::start();
    run(async {
        let locks = long_timeouts::connect(server.url()).await.unwrap();
        server.command::<()>(&["SET", "lock:k", "of another library", "PX", "60000"]).await;
        for _ in 0..2 {
            wait(&locks).await;
        }
    });
    let others =
        recorder.events("key is also locked by another library or distlock version; falling back to polling");
    let [event] = &others[..] else { panic!("one event: {others:?}") };
    assert_eq!((event.level, event.field("key")), (Level::INFO, "k"));
}

#[test]
fn a_server_that_weakens_a_promise_is_reported_at_connect() {
    let (recorder, _guard) = Recorder::start();
    let settings = ["--save", "1 1"];
    let server = RedisServer::start_with(&settings);
    run(async { long_timeouts::connect(server.url()).await.unwrap() });
    let weak = recorder.events("unsafe Redis configuration");
    assert!(weak.iter().any(|event| event.field("finding").contains("appendonly yes")), "{weak:?}");
    assert!(
        weak.iter().all(|event| event.level == Level::WARN && event.field("server").contains("127.0.0.1:"))
    );
}

/// On a server, the loss is noticed by the renewal thread, which does not have the test's subscriber.
#[test]
fn a_lost_lock_is_reported_to_a_thread_local_subscriber_at_info_level() {
    let (recorder, _guard) = Recorder::start();
    recorder.limit_to(Level::INFO);
    run(async {
        let server = RedisServer::start();
        let locks = long_timeouts::connect(server.url()).await.unwrap();
        let _held = locks.lock("k").ttl(Duration::from_secs(1)).acquire().await.unwrap();
        server.command::<u8>(&["DEL", "lock:k"]).await;
        eventually(super::SOON, || async { recorder.has("lock lost") }).await;
    });
}
