//! The manual's wrapper for sqlx 0.8. The page's other code needs sqlx 0.9, so the wrapper cannot be a doctest.

use std::time::Duration;

use distlock::LockManager;
use futures_util::FutureExt;
use sqlx_0_8 as sqlx;
use test_support::PostgresServer;

include!("wrapper.rs");

#[test]
fn the_manual_shows_this_wrapper() {
    assert!(include_str!("../../../../docs/postgres-transactions.md").contains(include_str!("wrapper.rs")));
}

async fn insert(db: &mut sqlx::PgConnection) -> Checked<'_> {
    let mut tx = db.begin().await.unwrap();
    sqlx::query("INSERT INTO payments DEFAULT VALUES").execute(&mut *tx).await.unwrap();
    Checked(tx)
}

#[tokio::test]
async fn the_wrapper_rejects_a_stale_or_ended_transaction_and_commits_a_valid_one() {
    let server = PostgresServer::start();
    server.execute("CREATE TABLE payments (id serial)").await;
    let count = async |table: &str| server.value::<i64>(&format!("SELECT count(*) FROM {table}")).await;
    let locks = LockManager::connect(server.url()).await.unwrap();
    let mut db = sqlx::PgConnection::connect(&server.url()).await.unwrap();

    let stale = locks.lock("account").acquire().await.unwrap();
    locks.break_lock(&locks.inspect("account").await.unwrap().unwrap()).await.unwrap();
    stale.commit(insert(&mut db).await).await.unwrap_err();
    assert!(!stale.is_held());

    let lock = locks.lock("payment").once(Duration::from_secs(600)).acquire_once().await.unwrap();
    let mut ended = insert(&mut db).await;
    // The nested `begin` waits behind a blocked statement, so it cannot complete before it is cancelled.
    let blocker = server.client().await;
    blocker.batch_execute("SELECT pg_advisory_lock(7)").await.unwrap();
    assert!(sqlx::raw_sql("SELECT pg_advisory_xact_lock(7)").execute(&mut *ended.0).now_or_never().is_none());
    assert!(ended.0.begin().now_or_never().is_none());
    drop(blocker);
    let error = lock.commit_done(ended, ()).await.unwrap_err();
    assert!(error.to_string().contains("rolled back"), "{error}");
    assert_eq!((count("payments").await, count("distlock.completions").await), (0, 0));

    let mut db = sqlx::PgConnection::connect(&server.url()).await.unwrap();
    let mut tx = insert(&mut db).await;
    locks.lock("other").acquire().await.unwrap().check(&mut tx).await.unwrap();
    lock.commit_done(tx, ()).await.unwrap();
    assert_eq!((count("payments").await, count("distlock.completions").await), (1, 1));
}

/// The compiler's note recommends this call.
#[tokio::test]
async fn check_database_takes_the_wrapper_of_a_new_transaction() {
    let server = PostgresServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
    locks.check_database(Checked(pool.begin().await.unwrap())).await.unwrap();
    let elsewhere = LockManager::in_memory();
    elsewhere.check_database(Checked(pool.begin().await.unwrap())).await.unwrap_err();
    assert_eq!(locks.failed_releases(), 0);
}
