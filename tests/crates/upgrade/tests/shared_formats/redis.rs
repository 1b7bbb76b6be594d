//! What only Redis has.

use test_support::{Proxy, RedisServer, eventually};

use crate::{DIRECTIONS, TIMEOUT, service::Service};

/// Waits until the waiter has replaced its first queue entry, which shows that it has read its first reply. Before that,
/// the waiter cannot time a lease, so it responds to a hand-over with another request.
async fn wait_for_heartbeat(server: &RedisServer) {
    eventually(TIMEOUT, async || server.waiters_of("lock:k").await > 0).await;
    let queue = server.keys().await.into_iter().find(|key| key.starts_with("lock:k\u{1f}w")).unwrap();
    let entries = async || server.command::<Vec<String>>(&["ZRANGE", &queue, "0", "-1"]).await;
    let first = entries().await;
    eventually(TIMEOUT, async || entries().await != first).await;
}

/// A waiter that cannot read the notification still gets the lock when it next polls, which would hide an
/// incompatible message. So the waiter's requests are blocked here.
#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn the_hand_over_message_of_the_other_version_is_enough_to_start_a_waiter() {
    for [one, other] in DIRECTIONS {
        for (kind, permits) in [("permits 1", 1), ("fenced", 1), ("permits 2", 2)] {
            let server = RedisServer::start();
            let proxy = Proxy::to(server.port()).await;
            let mut holder = Service::start(one, &server.url());
            let mut waiter = Service::start(other, &proxy.url());
            if permits == 2 {
                holder.acquire(&format!("other {kind}")).await;
            }
            let released = holder.acquire(&format!("a {kind}")).await;
            waiter.send(&format!("b {kind}")).await;
            wait_for_heartbeat(&server).await;

            proxy.let_requests_flow(false);
            holder.succeed("a").await;
            let grant = waiter.next_grant().await;
            assert_eq!(grant.permit, released.permit, "{kind}, from {one:?}");
            assert_eq!(grant.token > released.token, kind == "fenced", "{kind}, from {one:?}");

            proxy.let_requests_flow(true);
            waiter.succeed("b").await;
        }
    }
}
