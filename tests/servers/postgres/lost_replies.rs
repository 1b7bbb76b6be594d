//! After `commit_done`, one request verifies the record, and may release the key too. These tests break its connection.

use distlock::{LockGuard, LockManager};
use futures_util::FutureExt;
use test_support::{PostgresServer, Proxy, eventually, in_time};

use super::{
    LONG, SOON,
    database::{Breakpoint, Database, manager_at},
};

/// Returns a guard that has committed its record, and whose manager is behind a proxy.
async fn committed_job(db: &Database) -> (Proxy, LockManager, LockGuard) {
    let proxy = Proxy::to(db.server.port()).await;
    let locks = manager_at(&PostgresServer::url_at(proxy.port())).await;
    let job = locks.lock("job").once(LONG).acquire_once().await.unwrap();
    let mut client = db.server.client().await;
    job.commit_done(client.transaction().await.unwrap(), ()).await.unwrap();
    (proxy, locks, job)
}

#[tokio::test]
async fn a_release_whose_reply_is_lost_does_not_report_a_lost_lock() {
    let db = Database::start().await;
    let (proxy, _locks, job) = committed_job(&db).await;
    let breakpoint = Breakpoint::at(&db, "BEFORE DELETE").await;
    breakpoint.enable().await;
    let release = tokio::spawn(job.complete());
    breakpoint.reached().await;
    proxy.let_replies_flow(false);
    breakpoint.resume().await;
    db.wait_for_count("distlock.leases", 0).await;
    proxy.cut();
    proxy.let_replies_flow(true);
    in_time(SOON, release).await.unwrap().unwrap();
}

/// With a waiter in the same runtime, the release is a separate request.
#[tokio::test]
async fn a_waiter_gets_the_key_although_the_verification_was_resent() {
    let db = Database::start().await;
    let (proxy, locks, job) = committed_job(&db).await;
    let waiter = tokio::spawn(locks.lock("job").wait(LONG).acquire());
    eventually(SOON, async || db.locks.inspect("job").await.unwrap().unwrap().waiters == Some(1)).await;
    locks.inspect("job").await.unwrap();
    proxy.let_requests_flow(false);
    let mut release = Box::pin(job.complete());
    assert!((&mut release).now_or_never().is_none());
    eventually(SOON, async || !proxy.requests_held_back().is_empty()).await;
    proxy.cut();
    proxy.let_requests_flow(true);
    in_time(SOON, release).await.unwrap();
    in_time(SOON, waiter).await.unwrap().unwrap().release().await.unwrap();
}
