//! `once` records finished work even if the call is dropped during the release of an attribute below it.

use std::time::Duration;

use distlock::{HolderKind, LockError, LockManager, distributed_lock};
use test_support::{RedisServer, eventually};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::SOON;
use crate::{
    long_timeouts,
    staged_store::{Fate, Request, StagedStore},
};

#[distributed_lock(key = "event", once = "1d", wait = "20s", locks = locks, detach = false)]
#[distributed_lock(key = "order", wait = "20s", locks = locks)]
async fn handle<T>(locks: &LockManager, work: impl FnOnce() -> T) -> Result<(), LockError> {
    work();
    Ok(())
}

#[tokio::test]
async fn a_caller_that_gives_up_while_redis_stalls_after_the_work_causes_no_repeat() {
    let (server, finished) = (RedisServer::start(), Notify::new());
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let work = || {
        server.pause();
        finished.notify_one();
    };
    tokio::select! {
        result = handle(&locks, work) => panic!("returned without a release: {result:?}"),
        () = finished.notified() => server.resume(),
    }
    let retry = handle(&locks, || ()).await;
    assert!(matches!(retry, Err(LockError::AlreadyDone { .. })), "{retry:?}");
    eventually(SOON, async || !server.has("lock:event").await && !server.has("lock:order").await).await;
}

#[distributed_lock(key = "event", once = "1d", locks = locks, detach = false)]
#[distributed_lock(key = "order", locks = locks)]
#[distributed_lock(key = "invoice", once = "1d", locks = locks)]
#[distributed_lock(key = "account", locks = locks)]
#[distributed_lock(key = "ledger", locks = locks)]
async fn stacked(
    locks: &LockManager,
    succeeds: bool,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    if succeeds { Ok(()) } else { Err("declined".into()) }
}

#[tokio::test(start_paused = true)]
async fn stacked_attributes_record_finished_work_during_whichever_release_the_call_is_dropped() {
    for (releases, succeeds) in (0..6).flat_map(|releases| [(releases, true), (releases, false)]) {
        let store = StagedStore::polling();
        store.always(Request::Release, Fate::HeldBack(Duration::from_millis(200)));
        let locks = store.builder().build().unwrap();
        let limit = Duration::from_millis(200 * releases + 100);
        assert_eq!(timeout(limit, stacked(&locks, succeeds)).await.is_ok(), releases == 5);
        // A call that has returned has released all of its keys.
        if releases < 5 {
            sleep(SOON).await;
        }
        for key in ["event", "order", "invoice", "account", "ledger"] {
            let expected = (succeeds && ["event", "invoice"].contains(&key)).then_some(HolderKind::Done);
            let found = locks.inspect(key).await.unwrap().map(|holder| holder.kind);
            assert_eq!(found, expected, "{key} after {releases} releases");
        }
    }
}
