//! What distlock does in the background after a call has returned, or its guard was dropped.

use std::time::Duration;

use distlock::{Release, StoreErrorKind};
use test_support::{eventually, in_time};
use tokio::time::{sleep, timeout};

use super::{SOON, TTL};
use crate::staged_store::{Fate, Request, StagedStore};

#[tokio::test(start_paused = true)]
async fn a_background_release_is_retried_until_it_succeeds_and_then_delays_no_shutdown() {
    for fates in [
        vec![Fate::Prompt],
        vec![Fate::Fails(StoreErrorKind::Unavailable)],
        // These take about 15 s, after which a shutdown would have given up.
        vec![Fate::Fails(StoreErrorKind::Refused); 20],
    ] {
        let store = StagedStore::new();
        store.plan(Request::Release, fates.clone());
        let locks = store.manager();
        locks.lock("k").ttl(TTL).release(Release::Background).run(async {}).await.unwrap();
        sleep(TTL / 10).await;
        assert!(store.is_free("k").await, "{fates:?}");
        assert_eq!(locks.failed_releases(), 0, "{fates:?}");
        in_time(Duration::from_millis(10), locks.shutdown()).await;
    }
}

/// A store with a backlog would not recover if each cancelled call added a release to that backlog.
#[tokio::test(start_paused = true)]
async fn a_cancelled_call_whose_acquire_was_never_sent_needs_no_release() {
    let store = StagedStore::new();
    store.plan(Request::Acquire, [Fate::Unsent]);
    let locks = store.manager();
    timeout(SOON, locks.lock("k").acquire()).await.unwrap_err();
    in_time(SOON, locks.shutdown()).await;
    assert_eq!(store.senders(Request::Release, "k"), []);
}

#[tokio::test]
async fn the_store_is_dropped_after_the_last_manager_and_guard() {
    for store in [StagedStore::new(), StagedStore::for_any_runtime()] {
        let locks = store.manager();
        locks.lock("k").ttl(TTL).run(tokio::task::yield_now()).await.unwrap();
        drop(locks);
        eventually(SOON, async || store.is_unused()).await;
    }
}
