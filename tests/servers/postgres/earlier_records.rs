//! A completion record stays in its table until the next sweep, even after it has expired. Other calls must not take it
//! for their own.

use distlock::{LockManager, distributed_lock, store::Store};
use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::{
    LONG,
    commit::Error,
    database::{Breakpoint, Database, READ_COMMITTED, key},
    outages::Log,
    owners::Owners,
};

#[tokio::test]
async fn an_expired_record_is_neither_inspected_nor_listed() {
    let (owners, key) = (Owners::start().await, key("job"));
    let holder = owners.holder(&key).await;
    assert!(holder.mark_done("").await && holder.release().await);
    owners.db.expire("completions").await;
    let inspected = owners.store.inspect(&key).await.unwrap();
    assert!(inspected.is_none(), "{inspected:?}");
    let mut pages = owners.store.list("shop", "");
    while let Some(page) = pages.next_page().await.unwrap() {
        assert!(page.is_empty(), "{page:?}");
    }
}

/// `forget` reads the record, and deletes it with a second request.
#[tokio::test]
async fn forget_returns_false_if_the_record_is_replaced_or_expires_meanwhile() {
    let owners = Owners::start().await;
    let (db, store) = (&owners.db, &owners.store);
    let breakpoint = Breakpoint::at(db, "BEFORE UPDATE").await;
    for is_replaced in [true, false] {
        let key = key(&format!("job:{is_replaced}"));
        let first = owners.holder(&key).await;
        assert!(first.mark_done("first").await && first.release().await);
        let second = owners.holder(&key).await;
        let record = store.done(&key).await.unwrap().unwrap().holder.id().unwrap();

        // While the store is paused, the first poll cannot get further than the read.
        breakpoint.enable().await;
        let mut forget = store.forget(&key, record);
        tokio::join!(second.renew(), async {
            breakpoint.reached().await;
            assert!((&mut forget).now_or_never().is_none());
            breakpoint.resume().await;
        });
        store.done(&key).await.unwrap();
        if is_replaced {
            assert!(second.mark_done("second").await);
        } else {
            db.expire("completions").await;
        }
        assert!(!forget.await.unwrap(), "{key:?}");
        let result = store.done(&key).await.unwrap().map(|done| done.result);
        assert_eq!(result.as_deref(), is_replaced.then_some("second"));
    }
}

#[tokio::test]
async fn an_earlier_record_is_no_proof_that_a_commit_has_survived_a_restart() {
    let mut db = Database::start().await;
    db.locks.lock("job").once(LONG).acquire_once().await.unwrap().complete().await.unwrap();
    db.expire("completions").await;
    let lock = db.locks.lock("job").once(LONG).acquire_once().await.unwrap();
    db.check(&lock.ticket()).await.unwrap();
    db.server.stop();
    db.server.start_again();
    let error = lock.complete().await.unwrap_err();
    assert!(error.to_string().contains("restarted"), "{error}");
}

#[tokio::test]
async fn a_rolled_back_record_is_reported_although_a_successor_is_about_to_commit() {
    let (log, _guard) = Log::start();
    let db = Database::start().await;
    let (other, mut client) = (db.manager().await, db.server.client().await);
    let stalled = db.locks.lock("job").once(LONG).acquire_once().await.unwrap();
    let mut outer = client.transaction().await.unwrap();
    stalled.commit_done(outer.transaction().await.unwrap(), ()).await.unwrap();
    outer.rollback().await.unwrap();
    db.expire("leases").await;

    let successor = other.lock("job").once(LONG).acquire_once().await.unwrap();
    let open = db.begin(READ_COMMITTED).await;
    open.done(&successor.done_ticket()).await.unwrap();
    let released = stalled.complete().await;
    let log = log.take();
    assert!(log.contains("its transaction has not committed"), "{released:?}: {log}");
}

/// Commits one result, awaits `after`, and returns another result, which replaces the first in its record.
#[distributed_lock(key = "payment", locks = locks, once = "1h", replay, fingerprint = none, guard = lock, detach = false)]
async fn pay(
    locks: &LockManager,
    db: &Database,
    [committed, returned]: [u32; 2],
    after: impl Future<Output = ()>,
) -> Result<u32, Error> {
    let mut client = db.server.client().await;
    lock.commit_done(client.transaction().await?, committed).await?;
    after.await;
    Ok(returned)
}

async fn replay(db: &Database) -> u32 {
    Box::pin(pay(&db.locks, db, [0, 0], async { panic!("the work ran again") })).await.unwrap()
}

#[tokio::test]
async fn a_retry_replays_the_returned_value_although_an_earlier_record_has_that_value_too() {
    let db = Database::start().await;
    Box::pin(pay(&db.locks, &db, [7, 7], async {})).await.unwrap();
    db.expire("completions").await;
    // Grants are random. With the lowest one, the server finds the earlier record first.
    db.execute("UPDATE distlock.completions SET grant_id = repeat('0', 32)::uuid").await;
    Box::pin(pay(&db.locks, &db, [5, 7], async {})).await.unwrap();
    assert_eq!(replay(&db).await, 7);
}

#[tokio::test]
async fn a_stalled_call_does_not_replace_the_result_of_its_successor() {
    let db = Database::start().await;
    let other = db.manager().await;
    let ((stall, stalled), (resume, resumed)) = (oneshot::channel(), oneshot::channel());
    let first = Box::pin(pay(&db.locks, &db, [1, 3], async {
        stall.send(()).unwrap();
        resumed.await.unwrap();
    }));
    let successor = async {
        stalled.await.unwrap();
        db.expire("leases").await;
        db.expire("completions").await;
        Box::pin(pay(&other, &db, [2, 2], async {})).await.unwrap();
        resume.send(()).unwrap();
    };
    let (first, ()) = tokio::join!(first, successor);
    assert_eq!(replay(&db).await, 2, "after {first:?}");
}
