//! While another client's script runs for too long, the server rejects commands with `BUSY`.

use std::time::Duration;

use distlock::{LockError, StoreErrorKind};
use redis::{aio::MultiplexedConnection, cmd};
use test_support::{Proxy, RedisServer, eventually, in_time};
use tokio::sync::watch;
use tracing::subscriber::set_default;

use super::{SOON, fault, lazy, reply_proxy, warnings::Warnings};
use crate::long_timeouts;

/// Waits until the server is busy, and returns a connection for `SCRIPT KILL`.
async fn start_endless_script(server: &RedisServer) -> MultiplexedConnection {
    let client = redis::Client::open(server.url()).unwrap();
    let config = long_timeouts::config();
    let mut other = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    let admin = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    tokio::spawn(async move { cmd("EVAL").arg(("while true do end", 0)).exec_async(&mut other).await });
    eventually(SOON, async || cmd("GET").arg("k").exec_async(&mut admin.clone()).await.is_err()).await;
    admin
}

/// redis-rs reports that error of `SELECT` without its code.
#[tokio::test]
async fn a_job_is_recorded_and_a_standby_keeps_waiting_although_select_is_rejected() {
    let server = RedisServer::start_with(&["--lua-time-limit", "10"]);
    let proxy = Proxy::to(server.port()).await;
    let url = format!("{}1", proxy.url());
    let (locks, standby) = (lazy(&url), lazy(&url));
    let job = || locks.lock("job").once(Duration::from_secs(600));
    let running = job().acquire_once().await.unwrap();

    let mut admin = start_endless_script(&server).await;
    proxy.cut();
    assert_eq!(fault(&lazy(&url)).await, StoreErrorKind::Unavailable);

    let rejected = proxy.accepted();
    let ending = tokio::spawn(running.complete());
    let waiting = tokio::spawn(standby.lock("job").wait_forever().acquire());
    eventually(SOON, async || proxy.accepted() > rejected + 8).await;
    cmd("SCRIPT").arg("KILL").exec_async(&mut admin).await.unwrap();

    in_time(SOON, ending).await.unwrap().unwrap();
    in_time(SOON, waiting).await.unwrap().unwrap().release().await.unwrap();
    assert!(matches!(job().acquire_once().await, Err(LockError::AlreadyDone { .. })));
}

#[tokio::test]
async fn a_busy_reply_to_the_first_subscribe_leaves_the_wait_queues_on() {
    let (server, log) = (RedisServer::start_with(&["--lua-time-limit", "10"]), Warnings::default());
    let _guard = set_default(log.clone());
    let (counter, mut busy_replies) = watch::channel(0);
    let url = reply_proxy::start(server.port(), move |frame, _| {
        counter.send_modify(|count| *count += u32::from(frame[0].starts_with(b"-BUSY")));
    });
    let locks = long_timeouts::connect(url.await).await.unwrap();
    let holder = lazy(&server.url()).lock("k").ttl(SOON * 100).acquire().await.unwrap();

    let mut admin = start_endless_script(&server).await;
    // A reader sends the check with its first request, whereas a writer starts with a plain `SET`.
    let waiter = tokio::spawn(locks.lock("k").shared().wait_forever().acquire());
    // That request and the check have five commands, so the sixth is a retry.
    in_time(SOON, busy_replies.wait_for(|count| *count > 5)).await.unwrap();
    assert_eq!(log.containing("falling back to polling"), [""; 0]);
    cmd("SCRIPT").arg("KILL").exec_async(&mut admin).await.unwrap();
    eventually(SOON, async || cmd("GET").arg("k").exec_async(&mut admin.clone()).await.is_ok()).await;

    eventually(SOON, async || server.waiters_of("lock:k").await == 1).await;
    holder.release().await.unwrap();
    in_time(SOON, waiter).await.unwrap().unwrap().release().await.unwrap();
}
