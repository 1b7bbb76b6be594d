//! Proxies that hang up on a command that they do not know, in place of refusing it.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use test_support::{RedisServer, RewritingProxy, Words, in_time};
use tokio::time::sleep;
use tracing::subscriber::set_default;

use super::{SOON, warnings::Warnings, works};
use crate::long_timeouts;

/// Starts a proxy that closes a connection over which one of the words is sent.
async fn hangs_up_on(hated: &'static [&'static str], server: u16) -> RewritingProxy {
    let is_hated = |word: &Vec<u8>| hated.iter().any(|hated| hated.as_bytes() == word);
    let rewrite = move |words: Words| if words.iter().any(is_hated) { Words::new() } else { words };
    RewritingProxy::to(server, rewrite).await
}

#[tokio::test]
async fn a_proxy_that_hangs_up_on_scripts_is_refused_before_anything_is_taken() {
    let server = RedisServer::start();
    let proxy = hangs_up_on(&["EVAL"], server.port()).await;
    let url = proxy.url();
    let error = long_timeouts::connect(&url).await.unwrap_err().to_string();
    assert!(
        error.starts_with("lock configuration") && error.contains("connection closed on EVAL"),
        "{error}"
    );
    let error = long_timeouts::builder().url(&url).build().unwrap().lock("k").acquire().await.unwrap_err();
    assert!(error.to_string().contains("connection closed on EVAL"), "{error}");
    assert_eq!(server.keys().await, [""; 0]);
}

/// The server is not fit, which the second connection has to find out.
#[tokio::test]
async fn a_connection_that_breaks_during_the_check_does_not_end_the_check() {
    let server = RedisServer::start();
    server.command::<()>(&["ACL", "SETUSER", "default", "-get"]).await;
    let has_hung_up = AtomicBool::new(false);
    let hangs_up_once = move |words: Words| {
        let hangs_up = words[0] == b"TIME" && !has_hung_up.swap(true, Ordering::Relaxed);
        if hangs_up { Words::new() } else { words }
    };
    let proxy = RewritingProxy::to(server.port(), hangs_up_once).await;
    let error = long_timeouts::connect(proxy.url()).await.unwrap_err().to_string();
    assert!(error.contains("GET"), "{error}");
}

#[tokio::test]
async fn a_check_that_was_skipped_after_hang_ups_runs_on_the_next_connection() {
    let server = RedisServer::start_with(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]);
    let checks = AtomicU32::new(0);
    let hangs_up_twice = move |words: Words| {
        let hangs_up = words[0] == b"INFO" && checks.fetch_add(1, Ordering::Relaxed) < 2;
        if hangs_up { Words::new() } else { words }
    };
    let proxy = RewritingProxy::to(server.port(), hangs_up_twice).await;
    let log = Warnings::default();
    let _guard = set_default(log.clone());
    let locks = long_timeouts::connect(proxy.url()).await.unwrap();
    assert!(!log.take().concat().contains("allkeys-lru"), "the check was skipped");
    server.close_connections().await;
    works(&locks).await;
    assert!(log.take().concat().contains("allkeys-lru"));
}

#[tokio::test]
async fn waiters_poll_behind_a_proxy_that_hangs_up_on_a_command_of_theirs() {
    for words in [&["HELLO"][..], &["CLIENT"], &["TRACKING"], &["SUBSCRIBE"], &["HELLO", "CLIENT"]] {
        let server = RedisServer::start();
        let proxy = hangs_up_on(words, server.port()).await;
        let url = proxy.url();
        let locks = long_timeouts::connect(&url).await.unwrap_or_else(|error| panic!("{words:?}: {error}"));
        works(&locks).await;
        let elsewhere = long_timeouts::connect(&url).await.unwrap();
        let held = elsewhere.lock("k").acquire().await.unwrap();
        let waiter = tokio::spawn(locks.lock("k").wait(SOON).acquire());
        sleep(Duration::from_millis(200)).await;
        held.release().await.unwrap();
        let waited = in_time(SOON, waiter).await.unwrap();
        waited.unwrap_or_else(|error| panic!("{words:?}: {error}")).release().await.unwrap();
    }
}
