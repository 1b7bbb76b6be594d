//! A key that an open transaction keeps is reported by `inspect`, `list`, the view and `LockError::Busy`.

use std::time::Duration;

use distlock::{Holder, HolderKind, LockError, LockGuard, LockManager};
use test_support::eventually;

use super::{
    LONG, SOON,
    database::{Database, LEVELS, READ_COMMITTED, Transaction, is_busy, manager_at},
};

const KEY: &str = "account";

/// Begins a transaction that has checked the lock. Also returns the name of its backend.
async fn checked(db: &Database, lock: &LockGuard) -> (Transaction, String) {
    let transaction = db.begin(READ_COMMITTED).await;
    transaction.check(&lock.ticket()).await.unwrap();
    let name = backend_of(&transaction).await;
    (transaction, name)
}

async fn backend_of(transaction: &Transaction) -> String {
    transaction.0.query_one("SELECT 'backend ' || pg_backend_pid()", &[]).await.unwrap().get(0)
}

async fn listed(locks: &LockManager) -> Vec<Holder> {
    let (mut stream, mut holders) = (locks.list_held(""), Vec::new());
    while let Some(holder) = stream.next().await {
        holders.push(holder.unwrap());
    }
    holders
}

fn transactions_of(holder: &Holder) -> Vec<String> {
    holder.open_transactions.iter().map(ToString::to_string).collect()
}

/// Asserts that all tools show [`KEY`] as kept by exactly these transactions, and that it is busy.
async fn assert_kept_by(db: &Database, names: &[&str]) {
    let mut names = names.to_vec();
    names.sort_unstable();
    let inspected = db.locks.inspect(KEY).await.unwrap().expect("a holder");
    let listed = listed(&db.locks).await.into_iter().find(|holder| holder.key == KEY).expect("a holder");
    for holder in [&inspected, &listed] {
        assert_eq!(transactions_of(holder), names);
        assert_eq!(holder.remaining, None);
    }
    let query = format!("SELECT label FROM distlock.holders WHERE key = 'shop:{KEY}' AND expires_at IS NULL");
    let expected = format!("{} (open transaction: {})", inspected.label.unwrap(), names.join(", "));
    assert_eq!(db.value::<String>(&query).await, expected);
    assert!(is_busy(&db.locks, KEY).await);
}

/// Asserts that all tools show [`KEY`] as free, and only then acquires it, which deletes the ended lease.
async fn assert_free(db: &Database) {
    assert_eq!(db.locks.inspect(KEY).await.unwrap(), None);
    assert!(listed(&db.locks).await.iter().all(|holder| holder.key != KEY));
    assert_eq!(db.count(&format!("distlock.holders WHERE key = 'shop:{KEY}'")).await, 0);
    db.acquire(KEY).await.release().await.unwrap();
}

#[tokio::test]
async fn a_kept_key_is_shown_however_its_lease_has_ended() {
    let db = Database::start().await;
    for ending in ["released", "expired", "broken"] {
        let lock = db.acquire(KEY).await;
        let (transaction, backend) = checked(&db, &lock).await;
        lock.renew().await.unwrap();
        let valid = db.locks.inspect(KEY).await.unwrap().unwrap();
        assert!(valid.remaining.is_some() && valid.open_transactions.is_empty(), "{valid:?}");
        match ending {
            "released" => drop(lock.release().await),
            "expired" => db.expire("leases").await,
            _ => assert!(db.locks.break_lock(&valid).await.unwrap()),
        }
        assert_kept_by(&db, &[&backend]).await;

        let kept = db.locks.inspect(KEY).await.unwrap().unwrap();
        assert_eq!((kept.id(), kept.kind), (valid.id(), HolderKind::Exclusive));
        assert!(!db.locks.break_lock(&kept).await.unwrap());
        transaction.commit().await;
        assert_free(&db).await;
    }
}

#[tokio::test]
async fn every_open_transaction_is_shown_and_no_other() {
    let db = Database::start().await;
    let (lock, other_lock) = (db.acquire(KEY).await, db.acquire("other").await);
    let _unrelated = checked(&db, &other_lock).await;
    let (first, second, third) =
        (checked(&db, &lock).await, checked(&db, &lock).await, checked(&db, &lock).await);
    lock.release().await.unwrap();
    assert_kept_by(&db, &[&first.1, &second.1, &third.1]).await;
    third.0.rollback().await;
    assert_kept_by(&db, &[&first.1, &second.1]).await;
    first.0.commit().await;
    assert_kept_by(&db, &[&second.1]).await;
    second.0.commit().await;
    assert_free(&db).await;
}

#[tokio::test]
async fn a_check_in_a_savepoint_is_shown_until_it_is_rolled_back() {
    let db = Database::start().await;
    let (lock, other_lock) = (db.acquire(KEY).await, db.acquire("other").await);
    let (older, _) = checked(&db, &other_lock).await;
    let transaction = db.begin(READ_COMMITTED).await;
    let backend = backend_of(&transaction).await;
    transaction.0.batch_execute("SAVEPOINT outer_work; SAVEPOINT inner_work").await.unwrap();
    transaction.check(&lock.ticket()).await.unwrap();
    let _younger = checked(&db, &other_lock).await;
    lock.release().await.unwrap();
    assert_kept_by(&db, &[&backend]).await;

    // The server does not reveal who has released a savepoint, and a guess could get the wrong backend terminated.
    transaction.0.batch_execute("RELEASE inner_work").await.unwrap();
    assert_kept_by(&db, &["unknown backend"]).await;
    older.commit().await;
    assert_kept_by(&db, &[&backend]).await;

    transaction.0.batch_execute("ROLLBACK TO outer_work").await.unwrap();
    transaction.check(&other_lock.ticket()).await.unwrap();
    assert_free(&db).await;
}

#[tokio::test]
async fn a_prepared_transaction_is_shown_also_after_a_restart() {
    let mut db = Database::start_with(&["max_prepared_transactions=1"]).await;
    let lock = db.acquire(KEY).await;
    let (transaction, _) = checked(&db, &lock).await;
    transaction.0.batch_execute("PREPARE TRANSACTION 'orphan'").await.unwrap();
    lock.release().await.unwrap();
    let xid: String = db.value("SELECT transaction::text FROM pg_prepared_xacts").await;
    let name = format!("prepared transaction {xid}");
    assert_kept_by(&db, &[&name]).await;

    // Unlike the release, this update is durable.
    db.expire("leases").await;
    db.server.stop();
    db.server.start_again();
    (db.locks, db.sql) = (db.manager().await, db.server.client().await);
    assert_kept_by(&db, &[&name]).await;
    let advice = db.locks.inspect(KEY).await.unwrap().unwrap().open_transaction_advice().unwrap();
    assert!(advice.contains(&format!("transaction {xid} in `pg_prepared_xacts`")), "{advice}");
    db.execute("ROLLBACK PREPARED 'orphan'").await;
    assert_free(&db).await;
}

#[tokio::test]
async fn a_kept_permit_is_shown_beside_the_other_permits() {
    let db = Database::start().await;
    let request = db.locks.lock(KEY).permits(2);
    let (_first, second) = (request.clone().acquire().await.unwrap(), request.acquire().await.unwrap());
    let (_transaction, backend) = checked(&db, &second).await;
    second.release().await.unwrap();
    let mut listed = listed(&db.locks).await;
    listed.sort_by_key(|holder| holder.permit);
    for holders in [db.locks.inspect_all(KEY).await.unwrap(), listed] {
        let shown: Vec<_> = holders.iter().map(|holder| (holder.permit, transactions_of(holder))).collect();
        assert_eq!(shown, [(0, vec![]), (1, vec![backend.clone()])]);
    }
}

#[tokio::test]
async fn a_kept_reader_is_shown_with_and_without_other_readers() {
    let db = Database::start().await;
    let request = db.locks.lock(KEY).shared();
    let (ended, valid) = (request.clone().acquire().await.unwrap(), request.acquire().await.unwrap());
    let (transaction, backend) = checked(&db, &ended).await;
    ended.release().await.unwrap();
    let assert_readers = async |count: u64| {
        let [listed] = listed(&db.locks).await.try_into().unwrap();
        for holder in [db.locks.inspect(KEY).await.unwrap().unwrap(), listed] {
            assert_eq!((holder.kind, holder.readers), (HolderKind::Shared, Some(count)));
            assert_eq!(
                (transactions_of(&holder), holder.remaining.is_some()),
                (vec![backend.clone()], count > 0)
            );
        }
    };
    assert_readers(1).await;
    valid.release().await.unwrap();
    assert_readers(0).await;
    transaction.commit().await;
    assert_free(&db).await;
}

#[tokio::test]
async fn an_ordinary_role_sees_the_backend_of_another_role_if_it_may_read_pg_locks() {
    let mut db = Database::start().await;
    db.execute(
        "CREATE ROLE app LOGIN PASSWORD 'secret';
        GRANT USAGE ON SCHEMA distlock TO app;
        GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA distlock TO app",
    )
    .await;
    db.locks = manager_at(&format!("postgres://app:secret@127.0.0.1:{}/postgres", db.server.port())).await;
    let lock = db.acquire(KEY).await;
    let (transaction, backend) = checked(&db, &lock).await;
    lock.release().await.unwrap();
    db.execute("SET ROLE app").await;
    assert_kept_by(&db, &[&backend]).await;

    db.execute("RESET ROLE; REVOKE ALL ON pg_locks FROM PUBLIC; SET ROLE app").await;
    assert_kept_by(&db, &["unknown backend"]).await;
    transaction.commit().await;
    assert_free(&db).await;
}

#[tokio::test]
async fn an_expired_lease_that_is_being_deleted_is_not_shown() {
    let db = Database::start().await;
    let (_lock, other_lock) = (db.acquire(KEY).await, db.acquire("other").await);
    let _unrelated = checked(&db, &other_lock).await;
    db.expire("leases").await;
    let sweep = db.begin(READ_COMMITTED).await;
    let delete = "SELECT FROM distlock.leases WHERE key = 'shop:account' FOR UPDATE;
        DELETE FROM distlock.leases WHERE key = 'shop:account'";
    sweep.0.batch_execute(delete).await.unwrap();
    assert_eq!(db.locks.inspect(KEY).await.unwrap(), None);
}

#[tokio::test]
async fn inspecting_writes_nothing_and_does_not_disturb_the_transaction() {
    let db = Database::start_with(&["autovacuum=off"]).await;
    for level in LEVELS {
        let lock = db.acquire(level).await;
        let transaction = db.begin(level).await;
        transaction.check(&lock.ticket()).await.unwrap();
        db.expire("leases").await;

        // Every write, including a row lock, needs a transaction ID.
        let next_id = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text";
        let before: String = db.value(next_id).await;
        assert!(db.locks.inspect(level).await.unwrap().is_some());
        assert_eq!((listed(&db.locks).await.len(), db.count("distlock.holders").await), (1, 1));
        assert_eq!(db.value::<String>(next_id).await, before);

        transaction.check(&lock.ticket()).await.unwrap();
        transaction.write(level).await;
        transaction.commit().await;
        // Otherwise a release in the background could write during the next round.
        drop(lock.release().await);
    }
    assert_eq!(db.writes().await, LEVELS);
}

#[tokio::test]
async fn a_transaction_with_many_keys_is_looked_up_once() {
    let db = Database::start_with(&["track_functions=pl"]).await;
    let lock = db.locks.lock_all((0..50).map(|n| format!("key:{n}"))).acquire().await.unwrap();
    let _transaction = checked(&db, &lock).await;
    lock.release().await.unwrap();
    db.execute("BEGIN; SELECT distlock.list_5(false, '', '', 0)").await;
    assert_eq!(db.count("distlock.holders").await, 50);
    let calls = "SELECT pg_stat_get_xact_function_calls('distlock.checking_transactions_5'::regproc)";
    assert_eq!(db.value::<i64>(calls).await, 2);
}

#[tokio::test]
async fn busy_explains_how_to_free_a_kept_key() {
    let db = Database::start().await;
    let lock = db.acquire(KEY).await;
    let other = db.manager().await;
    let _transaction = checked(&db, &lock).await;
    let busy = other.lock(KEY).acquire().await.unwrap_err().to_string();
    assert!(!busy.contains("transaction"), "{busy}");

    lock.release().await.unwrap();
    // The wait is long enough for one reply on a loaded machine.
    for wait in [Duration::ZERO, Duration::from_secs(1)] {
        let busy = other.lock(KEY).wait(wait).acquire().await.unwrap_err();
        assert!(matches!(busy, LockError::Busy { remaining: None, .. }), "{busy:#?}");
        let message = busy.to_string();
        assert!(
            message.contains("open transaction") && message.contains("pg_terminate_backend"),
            "{message}"
        );
    }
}

/// No timeout ends a transaction that waits for `COPY` data.
#[tokio::test]
async fn terminating_the_reported_backend_frees_a_key_that_a_stalled_copy_keeps() {
    let db = Database::start().await;
    let lock = db.acquire(KEY).await;
    let (transaction, _) = checked(&db, &lock).await;
    let _stalled = transaction.0.copy_in::<_, &[u8]>("COPY writes FROM STDIN").await.unwrap();
    lock.release().await.unwrap();

    let advice = db.locks.inspect(KEY).await.unwrap().unwrap().open_transaction_advice().unwrap();
    db.execute(advice.split('`').find(|part| part.starts_with("SELECT")).expect(&advice)).await;
    eventually(SOON, async || db.locks.inspect(KEY).await.unwrap().is_none()).await;
    db.locks.lock(KEY).wait(LONG).run(async {}).await.unwrap();
}
