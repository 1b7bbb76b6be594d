//! A key that lapses or is deleted goes to the waiter that came first, whichever waiter notices.

use std::time::Duration;

use test_support::{Proxy, RedisServer};

use super::{gets, manager, queue_has, wait_in_queue};

#[tokio::test]
async fn a_key_that_became_free_goes_to_the_first_waiter_even_if_another_asks() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    let (first, second) = (manager(proxy.url()).await, manager(server.url()).await);
    for lapses in [false, true] {
        let ttl = Duration::from_secs(600);
        let held = manager(server.url()).await.lock("k").ttl(ttl).renew(false).acquire().await.unwrap();
        let first = wait_in_queue(&server, &first, 1).await;
        let second = wait_in_queue(&server, &second, 2).await;
        // From now on the first waiter can receive, and cannot ask.
        proxy.let_requests_flow(false);
        if lapses {
            server.command::<u8>(&["PEXPIRE", "lock:k", "1"]).await;
        } else {
            server.command::<u8>(&["DEL", "lock:k"]).await;
        }
        // The second waiter notices, and one of the two leaves the queue with the key.
        queue_has(&server, 1).await;
        proxy.let_requests_flow(true);
        let guard = gets(first).await;
        drop(held);
        assert!(guard.is_held() && !second.is_finished());
        guard.release().await.unwrap();
        gets(second).await.release().await.unwrap();
    }
}
