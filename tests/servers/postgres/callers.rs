//! `check`, for a function that works in its caller's transaction.

use std::time::Duration;

use distlock::{LockError, LockManager, LostReason, distributed_lock};
use futures_util::future::join_all;
use sqlx::{Acquire, PgTransaction};
use test_support::in_time;
use tokio::time::sleep;
use tokio_postgres::IsolationLevel;

use super::{
    SOON,
    commit::{Error, connect},
    database::{Database, LOST, is_busy, sqlstate},
};

#[distributed_lock(key = "counter", locks = locks, wait = wait, guard = lock)]
async fn increment(locks: &LockManager, tx: &mut PgTransaction<'_>, wait: Duration) -> Result<(), Error> {
    lock.check(tx).await?;
    let count: i32 = sqlx::query_scalar("SELECT number FROM writes").fetch_one(&mut **tx).await?;
    sqlx::query("UPDATE writes SET number = $1").bind(count + 1).execute(&mut **tx).await?;
    Ok(())
}

async fn with_counter() -> Database {
    let db = Database::start().await;
    db.execute("INSERT INTO writes (number) VALUES (0)").await;
    db
}

#[tokio::test]
async fn no_update_is_lost_although_the_callers_commit_later() {
    let db = with_counter().await;
    join_all((0..4).map(async |_| {
        let (locks, url) = (db.manager().await, db.server.url());
        // A spawned task shows that the future is `Send`.
        let task = tokio::spawn(async move {
            let mut connection = connect(&url).await;
            for _ in 0..5 {
                let mut tx = connection.begin().await.unwrap();
                increment(&locks, &mut tx, SOON).await.unwrap();
                sleep(Duration::from_millis(20)).await;
                tx.commit().await.unwrap();
            }
        });
        task.await.unwrap();
    }))
    .await;
    assert_eq!(db.value::<i32>("SELECT number FROM writes").await, 20);
}

#[tokio::test]
async fn the_key_stays_locked_until_the_callers_transaction_ends() {
    let db = with_counter().await;
    let mut connection = connect(&db.server.url()).await;
    for commits in [false, true] {
        let mut tx = connection.begin().await.unwrap();
        increment(&db.locks, &mut tx, SOON).await.unwrap();
        assert!(is_busy(&db.locks, "counter").await);
        let timeout = sqlx::query_scalar::<_, String>("SHOW idle_in_transaction_session_timeout");
        assert_eq!(timeout.fetch_one(&mut *tx).await.unwrap(), "10min");
        let second = increment(&db.locks, &mut tx, Duration::from_millis(50)).await;
        assert!(matches!(second, Err(Error::Lock(LockError::Busy { .. }))), "{second:?}");
        if commits { tx.commit().await } else { tx.rollback().await }.unwrap();
        db.locks.lock("counter").wait(SOON).run(async {}).await.unwrap();
    }
    assert_eq!(db.value::<i32>("SELECT number FROM writes").await, 1);
}

#[tokio::test]
async fn a_lost_lock_fails_the_function_and_the_callers_transaction() {
    let db = Database::start().await;
    let mut client = db.server.client().await;
    let mut tx = client.transaction().await.unwrap();
    tx.batch_execute("INSERT INTO writes DEFAULT VALUES").await.unwrap();
    let lock = db.acquire("account").await;
    db.break_lock("account").await;
    let checked = in_time(SOON, lock.run(lock.check(&mut tx))).await;
    assert!(matches!(checked, Err(LockError::Lost { reason: LostReason::NotOwner, .. })), "{checked:?}");
    tx.commit().await.unwrap();
    assert_eq!(db.count("writes").await, 0);
}

#[tokio::test]
async fn a_snapshot_that_is_older_than_the_lock_fails_the_check() {
    let db = Database::start().await;
    let mut client = db.server.client().await;
    let mut tx =
        client.build_transaction().isolation_level(IsolationLevel::RepeatableRead).start().await.unwrap();
    tx.batch_execute("SELECT 1").await.unwrap();
    let lock = db.acquire("account").await;
    assert_eq!(sqlstate(lock.run(lock.check(&mut tx)).await.unwrap()), LOST);
    assert!(lock.is_held());
}

/// The remedy of `docs/postgres-operations.md` for a transaction under row-level security.
#[tokio::test]
async fn a_tenants_transaction_commits_after_it_has_reset_its_role() {
    let db = Database::start().await;
    db.execute("CREATE ROLE tenant; GRANT ALL ON writes, writes_number_seq TO tenant").await;
    let mut client = db.server.client().await;
    let lock = db.acquire("account").await;
    let write = "SET LOCAL ROLE tenant; INSERT INTO writes DEFAULT VALUES";

    let tx = client.transaction().await.unwrap();
    tx.batch_execute(write).await.unwrap();
    assert_eq!(sqlstate(lock.commit(tx).await), "42501");

    let tx = client.transaction().await.unwrap();
    tx.batch_execute(write).await.unwrap();
    tx.batch_execute("SET LOCAL ROLE NONE").await.unwrap();
    lock.commit(tx).await.unwrap();
    assert_eq!(db.count("writes").await, 1);
}
