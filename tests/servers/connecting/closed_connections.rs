//! Without RESP3, no push message reports a closed connection, so the next command finds it. That command was not sent,
//! and must not count as in doubt.

use distlock::{LockError, LockManager};
use test_support::RedisServer;

use super::{SOON, works};
use crate::long_timeouts;

async fn without_resp3() -> (RedisServer, LockManager) {
    let server = RedisServer::start_with(&["--rename-command", "HELLO", "\"\""]);
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    works(&locks).await;
    (server, locks)
}

#[tokio::test]
async fn a_release_reports_a_key_that_was_lost_together_with_the_connection() {
    let (server, locks) = without_resp3().await;
    let guard = locks.lock("k").acquire().await.unwrap();
    server.close_connections().await;
    server.command::<()>(&["DEL", "lock:k"]).await;
    let released = guard.release().await;
    assert!(matches!(released, Err(LockError::Lost { .. })), "{released:?}");
}

#[tokio::test]
async fn a_drain_does_not_wait_for_a_call_that_found_the_server_stopped() {
    let (mut server, locks) = without_resp3().await;
    let (client, config) = (redis::Client::open(server.url()).unwrap(), long_timeouts::config());
    let mut witness = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    server.stop();
    // The runtime sees the end of both connections in the same turn.
    redis::cmd("PING").exec_async(&mut witness).await.unwrap_err();
    locks.lock("k").acquire().await.unwrap_err();
    long_timeouts::skip(SOON, locks.drain(SOON)).await;
}

#[tokio::test]
async fn a_call_after_a_close_sends_one_release_and_no_ping() {
    let (server, locks) = without_resp3().await;
    let (scripts, pings) = (server.scripts().await, server.calls(&["ping"]).await);
    server.close_connections().await;
    works(&locks).await;
    // This waits for any release in the background.
    locks.shutdown().await;
    assert_eq!((server.scripts().await - scripts, server.calls(&["ping"]).await - pings), (1, 0));
}
