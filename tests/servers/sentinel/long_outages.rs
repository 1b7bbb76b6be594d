//! A failover can take longer than a TTL.

use std::time::{Duration, Instant};

use test_support::RedisServer;

use super::asking::sentinels_naming;
use crate::long_timeouts;

#[tokio::test]
async fn a_call_keeps_waiting_for_longer_than_its_ttl_while_the_primary_is_down() {
    let mut primary = RedisServer::start();
    let (_sentinels, url) = sentinels_naming(&[&primary], &[]).await;
    let locks = long_timeouts::connect(url).await.unwrap();
    primary.stop();
    let (wait, start) = (Duration::from_secs(2), Instant::now());
    let error = locks.lock("k").ttl(wait / 10).wait(wait).acquire().await.unwrap_err();
    assert!(start.elapsed() >= wait, "{:?}: {error}", start.elapsed());
}
