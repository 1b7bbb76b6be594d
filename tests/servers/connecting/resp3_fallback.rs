//! A proxy closes new connections while its server is down, which looks like a lack of RESP3. The waiters get their
//! queue back afterwards, and no call notices the change of connection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use distlock::{LockManager, Release};
use futures_util::{FutureExt, future::join_all};
use redis::cmd;
use test_support::{
    DelayingProxy, Delays, Proxy, RedisServer, RewritingProxy, Words, eventually, free_port, in_time,
};
use tokio::time::{self, sleep};

use super::{SOON, key_is_handed_over, wait_in_queue, works};
use crate::long_timeouts;

/// How many closed connections make the handshake fall back to RESP2.
const FALLBACK: u32 = 4;

/// A proxy that counts the RESP3 handshakes, and fails the first ones.
struct Handshakes {
    proxy: RewritingProxy,
    count: Arc<AtomicU32>,
}

impl Handshakes {
    async fn closing(server: u16, failures: u32) -> Self {
        Self::failing(server, failures, Words::new()).await
    }

    async fn failing(server: u16, failures: u32, instead: Words) -> Self {
        let count = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&count);
        let rewrite = move |words: Words| {
            // The check of the server sends HELLO too, but without a version.
            let is_handshake = words[0] == b"HELLO" && words.len() > 1;
            if is_handshake && counter.fetch_add(1, SeqCst) < failures { instead.clone() } else { words }
        };
        Self { proxy: RewritingProxy::to(server, rewrite).await, count }
    }

    async fn connect(&self) -> LockManager {
        long_timeouts::connect(self.proxy.url()).await.unwrap()
    }

    /// Skips ahead by this many seconds, and returns how many handshakes the proxy has seen meanwhile.
    async fn during(&self, server: &RedisServer, seconds: u32) -> u32 {
        let before = self.count.load(SeqCst);
        for _ in 0..seconds {
            time::pause();
            time::advance(Duration::from_secs(1)).await;
            time::resume();
            // This takes more turns of the runtime than a handshake that is due.
            server.command::<()>(&["PING"]).await;
        }
        self.count.load(SeqCst) - before
    }
}

/// Returns how many clients of the server are managers that have passed their check.
async fn managers(server: &RedisServer) -> usize {
    let clients: String = server.command(&["CLIENT", "LIST"]).await;
    clients.lines().filter(|client| !client.contains(" name= ")).count()
}

#[tokio::test]
async fn a_waiter_returns_to_the_queue_after_a_proxy_has_closed_some_connections() {
    let server = RedisServer::start();
    let other = long_timeouts::connect(server.url()).await.unwrap();
    // The last case also closes the first test of RESP3.
    for closed in [FALLBACK - 1, FALLBACK, FALLBACK + 1] {
        let handshakes = Handshakes::closing(server.port(), closed).await;
        let locks = handshakes.connect().await;
        key_is_handed_over(&server, &other, &locks).await;
        // The RESP2 connection has been closed.
        eventually(SOON, async || managers(&server).await == 2).await;
    }
}

#[tokio::test]
async fn a_waiter_returns_to_the_queue_after_an_error_reply_to_hello() {
    let server = RedisServer::start();
    let other = long_timeouts::connect(server.url()).await.unwrap();
    let handshakes = Handshakes::failing(server.port(), 1, RewritingProxy::error("no upstream host")).await;
    key_is_handed_over(&server, &other, &handshakes.connect().await).await;
}

#[tokio::test]
async fn the_old_connection_stays_while_the_server_is_full() {
    let server = RedisServer::start();
    let client = redis::Client::open(server.url()).unwrap();
    let config = long_timeouts::config();
    let mut admin = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    let closing = Handshakes::closing(server.port(), u32::MAX).await;
    let switch = Proxy::to(closing.proxy.port()).await;
    let locks = long_timeouts::connect(switch.url()).await.unwrap();
    let held = locks.lock("held").acquire().await.unwrap();
    let limit = |clients: u32| cmd("CONFIG").arg(("SET", "maxclients", clients)).take();
    limit(1).exec_async(&mut admin).await.unwrap();
    switch.redirect(server.port());

    let stats = cmd("INFO").arg("stats").take();
    let is_rejected = async || {
        works(&locks).await;
        !stats.query_async::<String>(&mut admin.clone()).await.unwrap().contains("rejected_connections:0")
    };
    eventually(SOON, is_rejected).await;
    works(&locks).await;
    held.renew().await.unwrap();

    limit(100).exec_async(&mut admin).await.unwrap();
    key_is_handed_over(&server, &long_timeouts::connect(server.url()).await.unwrap(), &locks).await;
    held.release().await.unwrap();
}

#[tokio::test]
async fn a_lease_keeps_its_connection_for_replicas_across_the_change() {
    let server = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]);
    let _replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &server.port().to_string()]);
    eventually(SOON, async || server.replicas().await == 1).await;
    let closing = Handshakes::closing(server.port(), u32::MAX).await;
    let switch = Proxy::to(closing.proxy.port()).await;
    let locks = long_timeouts::builder().url(switch.url()).replicas(1).connect().await.unwrap();
    let held = locks.lock("held").acquire().await.unwrap();

    switch.redirect(server.port());
    let other = long_timeouts::connect(server.url()).await.unwrap();
    let _holder = other.lock("k").acquire().await.unwrap();
    let _waiter = wait_in_queue(&server, &locks).await;
    switch.redirect(free_port());
    held.renew().await.unwrap();
}

/// The new connection is the faster one, so its first acquire could overtake the old connection's last release.
#[tokio::test]
async fn a_call_does_not_overtake_the_background_release_before_it() {
    let server = RedisServer::start();
    let delays = Delays { round_trip: Duration::from_millis(200), ..Delays::default() };
    let slow = DelayingProxy::to(server.port(), delays).await;
    let handshakes = Handshakes::closing(slow.port(), u32::MAX).await;
    let switch = Proxy::to(handshakes.proxy.port()).await;
    let locks = long_timeouts::connect(switch.url()).await.unwrap();
    let direct = Handshakes::closing(server.port(), 0).await;
    switch.redirect(direct.proxy.port());

    // The pause is shorter than a release's way to the server. The keys are out of step, so one is always in its pause.
    let calls = (0..26).map(async |key| {
        sleep(Duration::from_millis(10) * key).await;
        let mut calls_on_new_connection = 0;
        while calls_on_new_connection < 3 {
            locks.lock(format!("k{key}")).release(Release::Background).run(async {}).await.unwrap();
            sleep(Duration::from_millis(60)).await;
            calls_on_new_connection += direct.count.load(SeqCst);
        }
    });
    in_time(SOON, join_all(calls)).await;
}

#[tokio::test]
async fn a_command_that_is_no_longer_polled_on_the_old_connection_does_not_block_calls_forever() {
    let server = RedisServer::start();
    let closing = Handshakes::closing(server.port(), u32::MAX).await;
    let switch = Proxy::to(closing.proxy.port()).await;
    let locks = long_timeouts::connect(switch.url()).await.unwrap();
    let mut stalled = Box::pin(locks.inspect("k"));
    assert!(stalled.as_mut().now_or_never().is_none());
    switch.redirect(server.port());
    eventually(SOON, async || managers(&server).await == 2).await;
    // This leaves time for the new connection to pass its check.
    closing.during(&server, 3).await;
    let call = tokio::spawn(locks.lock("k").acquire());
    closing.during(&server, 25).await;
    drop(in_time(SOON, call).await.unwrap().unwrap());
}

#[tokio::test]
async fn the_tests_end_after_a_minute_and_a_new_connection_keeps_their_backoff() {
    let server = RedisServer::start();
    let handshakes = Handshakes::closing(server.port(), u32::MAX).await;
    let locks = handshakes.connect().await;
    assert_eq!(handshakes.count.load(SeqCst), FALLBACK, "connecting waited for a test");
    let tests = handshakes.during(&server, 100).await;
    assert!((6..=10).contains(&tests), "{tests} tests");
    assert_eq!(handshakes.during(&server, 100).await, 0);

    server.close_connections().await;
    works(&locks).await;
    let tests = handshakes.during(&server, 100).await;
    assert!((1..=4).contains(&tests), "{tests} tests");
}

#[tokio::test]
async fn the_tests_end_at_shutdown() {
    let server = RedisServer::start();
    for scheme in ["redis", "redlock"] {
        let handshakes = Handshakes::closing(server.port(), u32::MAX).await;
        let settings = if scheme == "redlock" { "?restart_delay=0" } else { "" };
        let url = format!("{scheme}://127.0.0.1:{}{settings}", handshakes.proxy.port());
        let locks = long_timeouts::connect(url).await.unwrap();
        assert!(handshakes.during(&server, 70).await > 0, "{scheme}");
        server.close_connections().await;
        works(&locks).await;
        locks.shutdown().await;
        assert_eq!(handshakes.during(&server, 70).await, 0, "{scheme}");
    }
}

#[tokio::test]
async fn a_server_that_does_not_know_hello_is_not_tested() {
    let server = RedisServer::start();
    for reply in [
        "ERR unknown command 'HELLO'",
        "NOPROTO unsupported protocol version",
        "NOPERM this user has no permissions to run the 'hello' command",
    ] {
        let handshakes = Handshakes::failing(server.port(), u32::MAX, RewritingProxy::error(reply)).await;
        let _locks = handshakes.connect().await;
        assert_eq!(handshakes.during(&server, 70).await, 0, "{reply}");
    }
}
