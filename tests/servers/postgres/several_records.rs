//! `commit_done` in a function with several `once` attributes.

use distlock::{LockError, LockManager, distributed_lock};
use sqlx::{Acquire, PgPool};

use super::{
    commit::{Error, insert},
    database::Database,
};

async fn start() -> (Database, PgPool) {
    let db = Database::start().await;
    let pool = PgPool::connect(&db.server.url()).await.unwrap();
    (db, pool)
}

async fn recorded(db: &Database) -> Vec<String> {
    db.value("SELECT ARRAY(SELECT substr(encode(key, 'escape'), 6) FROM distlock.completions ORDER BY 1)")
        .await
}

/// Fails after its commit, so only the transaction can have stored a record.
#[distributed_lock(key = "request:{request}", locks = locks, once = "1h", replay, fingerprint = none, guard = lock)]
#[distributed_lock(key = "order", locks = locks, once = "30d", replay = "{cents}")]
async fn pay(
    locks: &LockManager,
    pool: &PgPool,
    request: u32,
    cents: u32,
    commits: bool,
) -> Result<i32, Error> {
    let mut tx = pool.begin().await?;
    let number = insert(&mut tx, &cents.to_string()).await?.number;
    lock.commit_done(tx.begin().await?, number).await?;
    if commits { tx.commit().await } else { tx.rollback().await }?;
    Err(Error::Failed)
}

#[tokio::test]
async fn an_order_is_not_paid_again_under_a_new_idempotency_key() {
    let (db, pool) = start().await;
    assert!(matches!(pay(&db.locks, &pool, 1, 995, false).await, Err(Error::Failed)));
    assert_eq!(recorded(&db).await, [""; 0]);
    assert!(matches!(pay(&db.locks, &pool, 1, 995, true).await, Err(Error::Failed)));
    assert_eq!(recorded(&db).await, ["order", "request:1"]);
    assert_eq!(db.count("distlock.completions WHERE expires_at > now() + interval '29 days'").await, 1);

    assert_eq!(pay(&db.locks, &pool, 2, 995, true).await.unwrap(), 2);
    let reused = pay(&db.locks, &pool, 3, 1, true).await;
    assert!(matches!(reused, Err(Error::Lock(LockError::KeyReused { .. }))), "{reused:?}");
    assert_eq!(db.count("writes").await, 1);
}

/// `()` has the same JSON as `None`.
#[distributed_lock(key = "order", locks = locks, once = "1h", done_if = Result::is_ok, replay, fingerprint = none)]
#[distributed_lock(key = "request", locks = locks, once = "1h", done_if = Result::is_ok, guard = lock)]
async fn commits_another_type(locks: &LockManager, pool: &PgPool, fails: bool) -> Result<Option<u32>, Error> {
    lock.commit_done(pool.begin().await?, ()).await?;
    if fails { Err(Error::Failed) } else { Ok(Some(7)) }
}

#[distributed_lock(key = "order", locks = locks, once = "1h", replay, fingerprint = none, max_replay_bytes = 2)]
#[distributed_lock(key = "request", locks = locks, once = "1h", replay, fingerprint = none, guard = lock)]
async fn commits_too_much(locks: &LockManager, pool: &PgPool) -> Result<u32, Error> {
    lock.commit_done(pool.begin().await?, 995_u32).await?;
    Err(Error::Failed)
}

#[tokio::test]
async fn a_record_that_cannot_take_the_value_has_no_result() {
    let (db, pool) = start().await;
    let has_no_result = |error| matches!(error, Error::Lock(LockError::AlreadyDone { reason: Some(_), .. }));
    commits_another_type(&db.locks, &pool, true).await.unwrap_err();
    assert!(has_no_result(commits_another_type(&db.locks, &pool, true).await.unwrap_err()));

    db.expire("completions").await;
    commits_too_much(&db.locks, &pool).await.unwrap_err();
    assert!(has_no_result(commits_too_much(&db.locks, &pool).await.unwrap_err()));
    assert!(db.locks.forget("order").await.unwrap());
    assert_eq!(commits_too_much(&db.locks, &pool).await.unwrap(), 995);
}

#[tokio::test]
async fn a_record_without_a_result_gets_the_value_that_the_function_returns() {
    let (db, pool) = start().await;
    commits_another_type(&db.locks, &pool, false).await.unwrap();
    assert_eq!(commits_another_type(&db.locks, &pool, true).await.unwrap(), Some(7));
}

#[distributed_lock(key = "first", locks = db.locks, once = "1h", guard = first)]
#[distributed_lock(key = "second", locks = db.locks, once = "1h", guard = second)]
#[distributed_lock(key = "unnamed", locks = db.locks, once = "1h")]
#[distributed_lock(key = "other manager", locks = other, once = "1h")]
async fn commits_twice(db: &Database, other: &LockManager, pool: &PgPool) -> Result<(), Error> {
    first.commit_done(pool.begin().await?, ()).await?;
    assert_eq!(recorded(db).await, ["first", "unnamed"]);
    second.commit_done(pool.begin().await?, ()).await?;
    assert_eq!(recorded(db).await, ["first", "second", "unnamed"]);
    Ok(())
}

#[tokio::test]
async fn an_attribute_with_a_guard_or_another_manager_is_recorded_separately() {
    let (db, pool) = start().await;
    Box::pin(commits_twice(&db, &db.manager().await, &pool)).await.unwrap();
    assert_eq!(recorded(&db).await, ["first", "other manager", "second", "unnamed"]);
}

#[distributed_lock(key = "order", locks = db.locks, once = "1h")]
#[distributed_lock(key = "request", locks = db.locks, once = "1h", guard = lock)]
async fn uses_a_ticket(db: &Database) -> Result<(), Error> {
    db.sql.execute("SELECT distlock.done($1)", &[&lock.done_ticket()]).await?;
    Err(Error::Failed)
}

#[tokio::test]
async fn done_ticket_stores_the_same_records() {
    let db = Database::start().await;
    assert!(matches!(uses_a_ticket(&db).await, Err(Error::Failed)));
    assert_eq!(recorded(&db).await, ["order", "request"]);
}

#[distributed_lock(key = "request:{id}", locks = locks, once = "1h", guard = lock)]
#[distributed_lock(key = "order:{id}", locks = locks, once = "30d")]
async fn pay_in_savepoint(
    locks: &LockManager,
    tx: &mut sqlx::PgTransaction<'_>,
    id: usize,
) -> Result<(), Error> {
    let mut savepoint = tx.begin().await?;
    insert(&mut savepoint, "").await?;
    Ok(lock.commit_done(savepoint, ()).await?)
}

#[tokio::test]
async fn unrelated_serializable_payments_do_not_conflict() {
    let (db, pool) = start().await;
    // The savepoints keep all transactions open until each has stored its records.
    let mut transactions = Vec::new();
    for id in 0..4 {
        let mut tx = pool.begin_with("BEGIN ISOLATION LEVEL SERIALIZABLE").await.unwrap();
        // The snapshot has to be newer than the grants, and `SAVEPOINT` does not take it.
        Box::pin(pay_in_savepoint(&db.locks, &mut tx, id)).await.unwrap();
        transactions.push(tx);
    }
    // Conflicts only abort a transaction if a later one has committed first.
    for tx in transactions.into_iter().rev() {
        tx.commit().await.unwrap();
    }
    assert_eq!(recorded(&db).await.len(), 8);
}
