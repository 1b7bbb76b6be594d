//! The primary rejects commands, and the manager gets no `+switch-master` message.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use distlock::{LockGuard, LockManager};
use test_support::{RedisServer, RewritingProxy, Watched, eventually};
use tokio::time;

use super::{SOON, asking::sentinels_naming, votes::report};
use crate::long_timeouts;

/// A manager that holds a lock on `primary`, and may not subscribe to its three sentinels.
struct Service {
    locks: LockManager,
    held: LockGuard,
    primary: RedisServer,
    other: RedisServer,
    sentinels: Vec<RedisServer>,
    /// How often the manager has queried the first sentinel.
    queries: Arc<AtomicU64>,
    _proxy: RewritingProxy,
}

impl Service {
    async fn start() -> Self {
        let (primary, other) = (RedisServer::start(), RedisServer::start());
        let (sentinels, _) = sentinels_naming(&[&primary; 3], &[]).await;
        for sentinel in &sentinels {
            sentinel.command::<()>(&["ACL", "SETUSER", "default", "-subscribe"]).await;
        }
        let queries = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&queries);
        let proxy = RewritingProxy::to(sentinels[0].port(), move |words| {
            counter.fetch_add((words[0] == b"SENTINEL").into(), Relaxed);
            words
        })
        .await;
        let hosts =
            [proxy.port(), sentinels[1].port(), sentinels[2].port()].map(|port| format!("127.0.0.1:{port}"));
        let url = format!("redis-sentinel://{}/{}", hosts.join(","), Watched::SERVICE);
        let locks = long_timeouts::connect(url).await.unwrap();
        let held = locks.lock("held").ttl(SOON * 20).acquire().await.unwrap();
        Self { locks, held, primary, other, sentinels, queries, _proxy: proxy }
    }

    async fn report_the_other_server(&self, sentinel: usize) {
        report(&self.sentinels[sentinel], "127.0.0.1", self.other.port()).await;
    }

    /// With 1, the primary replies `NOREPLICAS`, as it does when it is cut off.
    async fn require_replicas(&self, count: &str) {
        self.primary.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", count]).await;
    }

    /// Makes the primary reject calls for several votes, and asserts that the manager still uses it afterwards.
    async fn assert_stays(&self) {
        self.require_replicas("1").await;
        let (before, start) = (self.queries.load(Relaxed), Instant::now());
        let votes = || self.queries.load(Relaxed) - before;
        eventually(SOON, async || {
            let result = self.locks.lock("k").acquire().await;
            assert!(format!("{result:?}").contains("NOREPLICAS"), "{result:?}");
            votes() >= 3
        })
        .await;
        // One more can be left over from `connect`.
        assert!(votes() <= 2 + start.elapsed().as_secs(), "more than one vote per second");
        self.require_replicas("0").await;
        self.held.renew().await.unwrap();
        assert!(!self.other.has("lock:k").await);
    }
}

#[tokio::test]
async fn a_majority_of_the_sentinels_moves_the_manager() {
    let service = Service::start().await;
    for sentinel in [1, 2] {
        service.report_the_other_server(sentinel).await;
    }
    service.require_replicas("1").await;
    let _guard = service.locks.lock("k").wait(SOON).acquire().await.unwrap();
    assert!(service.other.has("lock:k").await);
}

#[tokio::test]
async fn a_failover_after_the_first_rejections_moves_the_manager() {
    let mut service = Service::start().await;
    // A vote ends at the first majority, which must include the sentinel whose queries are counted.
    service.sentinels[2].stop();
    service.require_replicas("1").await;
    let waiter = tokio::spawn(service.locks.lock("k").wait(2 * SOON).acquire());
    eventually(SOON, async || service.queries.load(Relaxed) >= 3).await;
    for sentinel in [0, 1] {
        service.report_the_other_server(sentinel).await;
    }
    let _guard = waiter.await.unwrap().unwrap();
    assert!(service.other.has("lock:k").await);
}

#[tokio::test]
async fn a_tie_does_not_move_the_manager() {
    let mut service = Service::start().await;
    service.report_the_other_server(0).await;
    service.sentinels[2].stop();
    service.assert_stays().await;
}

#[tokio::test]
async fn a_lone_stale_sentinel_does_not_move_the_manager() {
    let mut service = Service::start().await;
    service.report_the_other_server(0).await;
    service.sentinels[1..].iter_mut().for_each(RedisServer::stop);
    service.assert_stays().await;
}

#[tokio::test]
async fn the_manager_stops_querying_the_sentinels_after_the_last_rejection() {
    let mut service = Service::start().await;
    // A vote ends at the first majority, which must include the sentinel whose queries are counted.
    service.sentinels[2].stop();
    let (before, start) = (service.queries.load(Relaxed), Instant::now());
    service.require_replicas("1").await;
    service.locks.lock("k").acquire().await.unwrap_err();
    service.require_replicas("0").await;
    let rejected_for = start.elapsed();
    for _ in 0..10 {
        time::pause();
        time::advance(Duration::from_secs(1)).await;
        time::resume();
        // This leaves time for a vote that is due.
        time::sleep(Duration::from_millis(20)).await;
    }
    // One can be left over from `connect`, and the call's cleanup can be rejected too, which causes one per second.
    let votes = service.queries.load(Relaxed) - before;
    assert!(votes <= 3 + rejected_for.as_secs(), "{votes} votes");
}
