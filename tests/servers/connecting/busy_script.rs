//! While another client's script runs for too long, the server rejects `SELECT`, which redis-rs reports without its code.

use std::time::Duration;

use distlock::{LockError, StoreErrorKind};
use redis::cmd;
use test_support::{Proxy, RedisServer, eventually, in_time};

use super::{SOON, fault, lazy};
use crate::long_timeouts;

#[tokio::test]
async fn a_job_is_recorded_and_a_standby_keeps_waiting_although_select_is_rejected() {
    let server = RedisServer::start_with(&["--lua-time-limit", "10"]);
    let proxy = Proxy::to(server.port()).await;
    let url = format!("{}1", proxy.url());
    let (locks, standby) = (lazy(&url), lazy(&url));
    let job = || locks.lock("job").once(Duration::from_secs(600));
    let running = job().acquire().await.unwrap();

    let client = redis::Client::open(server.url()).unwrap();
    let config = long_timeouts::config();
    let mut other = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    let admin = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    tokio::spawn(async move { cmd("EVAL").arg(("while true do end", 0)).exec_async(&mut other).await });
    eventually(SOON, async || cmd("GET").arg("k").exec_async(&mut admin.clone()).await.is_err()).await;
    proxy.cut();
    assert_eq!(fault(&lazy(&url)).await, StoreErrorKind::Unavailable);

    let rejected = proxy.accepted();
    let ending = tokio::spawn(running.release());
    let waiting = tokio::spawn(standby.lock("job").wait_forever().acquire());
    eventually(SOON, async || proxy.accepted() > rejected + 8).await;
    cmd("SCRIPT").arg("KILL").exec_async(&mut admin.clone()).await.unwrap();

    in_time(SOON, ending).await.unwrap().unwrap();
    in_time(SOON, waiting).await.unwrap().unwrap().release().await.unwrap();
    assert!(matches!(job().acquire().await, Err(LockError::AlreadyDone { .. })));
}
