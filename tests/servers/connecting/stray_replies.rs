//! A reply that belongs to no command shifts all later replies by one. None of them grants a lock.

use std::sync::{Arc, Mutex};

use distlock::LockError;
use test_support::{Proxy, RedisServer, eventually, in_time};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
};

use super::{SOON, works};
use crate::long_timeouts;

/// Bytes that are sent to the client once, in front of the next reply.
type Stray = Arc<Mutex<&'static str>>;

/// Starts a proxy that inserts the stray bytes. Returns its port.
async fn inserting(stray: Stray, server: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(("127.0.0.1", server)).await.unwrap();
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = server.into_split();
            tokio::spawn(async move { copy(&mut from_client, &mut to_server).await });
            let stray = Arc::clone(&stray);
            tokio::spawn(async move {
                let mut reply = vec![0; 65_536];
                while let Ok(length @ 1..) = from_server.read(&mut reply).await {
                    let inserted = std::mem::take(&mut *stray.lock().unwrap());
                    if to_client.write_all(&[inserted.as_bytes(), &reply[..length]].concat()).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    port
}

/// Acquires a free key and then a held key, and inserts `stray` in front of the two replies. Returns whether
/// the free key was acquired.
async fn a_held_key_is_not_granted_after(stray: &'static str, server: &RedisServer) -> bool {
    let holder = long_timeouts::connect(server.url()).await.unwrap();
    let held = holder.lock("held").acquire().await.unwrap();
    let next = Stray::default();
    let proxy = Proxy::to(inserting(Arc::clone(&next), server.port()).await).await;
    let locks = long_timeouts::connect(proxy.url()).await.unwrap();
    proxy.let_requests_flow(false);
    let free = tokio::spawn(locks.lock("free").acquire());
    let second = tokio::spawn(locks.lock("held").acquire());
    let is_in_flight = || String::from_utf8_lossy(&proxy.requests_held_back()).contains("lock:held");
    eventually(SOON, async || is_in_flight()).await;
    *next.lock().unwrap() = stray;
    proxy.let_requests_flow(true);

    let second = in_time(SOON, second).await.unwrap();
    assert!(matches!(second, Err(LockError::Busy { .. })), "{stray:?}: {second:?}");
    let was_acquired = in_time(SOON, free).await.unwrap().is_ok();
    works(&locks).await;
    held.release().await.unwrap();
    was_acquired
}

#[tokio::test]
async fn an_unrequested_push_grants_no_lock_and_fails_no_call() {
    for push in [
        ">3\r\n+unsubscribe\r\n+channel\r\n:0\r\n",
        ">3\r\n+sunsubscribe\r\n+channel\r\n:0\r\n",
        ">3\r\n+punsubscribe\r\n+channel\r\n:0\r\n",
        ">3\r\n+subscribe\r\n+channel\r\n:1\r\n",
        ">3\r\n+ssubscribe\r\n+channel\r\n:1\r\n",
        ">3\r\n+psubscribe\r\n+channel\r\n:1\r\n",
    ] {
        assert!(a_held_key_is_not_granted_after(push, &RedisServer::start()).await, "{push:?}");
    }
}

#[tokio::test]
async fn no_reply_is_trusted_after_a_reply_of_the_wrong_type() {
    let resp2_only = RedisServer::start_with(&["--rename-command", "HELLO", "\"\""]);
    for server in [RedisServer::start(), resp2_only] {
        a_held_key_is_not_granted_after(":7\r\n", &server).await;
    }
}
