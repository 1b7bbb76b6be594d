//! A check covers every lock that its guard or its own code runs under, and no other.

use std::{sync::Arc, time::Duration};

use distlock::{LockError, LockGuard, LockManager, OnLost, distributed_lock};
use tokio_postgres::{Client, IsolationLevel, Transaction};

use super::{
    LONG,
    commit::Error,
    database::{Database, LOST, READ_COMMITTED, is_busy, sqlstate},
};

/// Returns the keys whose leases a transaction locks when it checks the ticket.
async fn covered(db: &Database, ticket: &str) -> Vec<String> {
    let transaction = db.begin(READ_COMMITTED).await;
    transaction.check(ticket).await.unwrap();
    let keys = "SELECT ARRAY(
        SELECT substr(encode(key, 'escape'), 6) FROM distlock.leases
        WHERE grant_id NOT IN (SELECT grant_id FROM distlock.leases FOR UPDATE SKIP LOCKED) ORDER BY 1
    )";
    let keys = db.value(keys).await;
    transaction.rollback().await;
    keys
}

#[distributed_lock(key = "first", locks = db.locks, guard = first)]
#[distributed_lock(key = "in memory", locks = memory)]
#[distributed_lock(keys = ["second:a", "second:b"], locks = db.locks, guard = second)]
#[distributed_lock(key = "third", locks = db.locks, shared, guard = third)]
async fn stacked(db: &Database, memory: LockManager) -> Result<Vec<Vec<String>>, LockError> {
    let mut all = Vec::new();
    for lock in [first, second, third] {
        all.push(covered(db, &lock.ticket()).await);
    }
    Ok(all)
}

#[tokio::test]
async fn a_ticket_covers_all_attributes_and_the_callers_on_its_manager() {
    let db = Database::start().await;
    let (other_manager, _by_hand) = (db.manager().await, db.acquire("by hand").await);
    let call = Box::pin(db.locks.lock("caller").permits(2).run(stacked(&db, LockManager::in_memory())));
    for keys in other_manager.lock("other manager").run(call).await.unwrap().unwrap().unwrap() {
        assert_eq!(keys, ["caller", "first", "second:a", "second:b", "third"]);
    }
}

#[distributed_lock(key = "callee", locks = db.locks)]
async fn callee(db: &Database, lock: &LockGuard) -> Result<Vec<String>, LockError> {
    Ok(covered(db, &lock.ticket()).await)
}

#[distributed_lock(key = "caller", locks = db.locks, guard = lock)]
async fn caller(db: &Database) -> Result<LockGuard, LockError> {
    let by_hand = db.acquire("by hand").await;
    assert_eq!(callee(db, lock).await?, ["callee", "caller"]);
    assert_eq!(callee(db, &by_hand).await?, ["by hand", "callee", "caller"]);
    assert_eq!(by_hand.run(async { covered(db, &lock.ticket()).await }).await?, ["by hand", "caller"]);
    assert_eq!(covered(db, &lock.ticket()).await, ["caller"]);
    Ok(by_hand)
}

#[tokio::test]
async fn a_ticket_covers_a_callee_or_another_guard_only_while_it_encloses_the_call() {
    let db = Database::start().await;
    let by_hand = caller(&db).await.unwrap();
    assert_eq!(covered(&db, &by_hand.ticket()).await, ["by hand"]);
}

#[distributed_lock(key = "detached", locks = db.locks, detach)]
async fn detached(db: Arc<Database>) -> Result<Vec<String>, LockError> {
    Ok(covered(&db, &db.acquire("inner").await.ticket()).await)
}

#[distributed_lock(key = "detached", locks = db.locks, detach, guard = lock)]
async fn detached_with_guard(db: Arc<Database>) -> Result<Vec<String>, LockError> {
    Ok(covered(&db, &lock.ticket()).await)
}

#[tokio::test]
async fn a_ticket_covers_no_caller_across_detach() {
    let db = Arc::new(Database::start().await);
    assert_eq!(
        db.locks.lock("caller").run(detached(Arc::clone(&db))).await.unwrap().unwrap(),
        ["detached", "inner"]
    );
    assert_eq!(
        db.locks.lock("caller").run(detached_with_guard(Arc::clone(&db))).await.unwrap().unwrap(),
        ["detached"]
    );
}

#[tokio::test]
async fn a_checked_transaction_keeps_a_callers_key_with_the_timeout_of_its_own_guard() {
    let db = Database::start().await;
    let transaction = db.begin(READ_COMMITTED).await;
    let call = db.locks.lock("caller").ttl(Duration::from_secs(60)).run(async {
        transaction.check(&db.acquire("own").await.ticket()).await.unwrap();
    });
    call.await.unwrap();
    assert!(is_busy(&db.locks, "caller").await);
    let timeout = transaction.0.query_one("SHOW idle_in_transaction_session_timeout", &[]).await.unwrap();
    assert_eq!(timeout.get::<_, &str>(0), "10min");
}

#[distributed_lock(key = "detached", locks = db.locks, detach)]
async fn detached_callee(db: Arc<Database>, lock: Arc<LockGuard>) -> Result<Vec<String>, LockError> {
    Ok(covered(&db, &lock.ticket()).await)
}

#[tokio::test]
async fn detach_and_spawn_hide_the_locks_around_a_guard_that_is_passed_on() {
    let db = Arc::new(Database::start().await);
    let (lock, around) = (Arc::new(db.acquire("own").await), db.acquire("around").await);
    let keys = around.run(detached_callee(Arc::clone(&db), Arc::clone(&lock))).await;
    assert_eq!(keys.unwrap().unwrap(), ["detached", "own"]);
    let passed = Arc::clone(&lock);
    let ticket = around.run(async { tokio::spawn(async move { passed.ticket() }).await }).await;
    assert_eq!(covered(&db, &ticket.unwrap().unwrap()).await, ["own"]);
}

/// How a payment takes the lock of an account that it has looked up.
#[derive(Debug, Clone, Copy)]
enum Form {
    Callee,
    Run,
    /// The commit's future is created first, and then passed to `run`.
    RunOfCommit,
}

#[distributed_lock(key = "payment:{form:?}", locks = db.locks, once = "1h", guard = lock)]
async fn pay(db: &Database, client: &mut Client, form: Form, is_stale: bool) -> Result<(), Error> {
    let tx = client.transaction().await?;
    tx.batch_execute("INSERT INTO writes DEFAULT VALUES").await?;
    let stall = async {
        if is_stale {
            db.break_lock("account").await;
        }
    };
    if let Form::Callee = form {
        return credit(db, lock, tx, stall).await;
    }
    let account = db.locks.lock("account").wait(LONG).acquire().await?;
    stall.await;
    match form {
        Form::Run => Ok(account.run(async { lock.commit_done(tx, ()).await }).await??),
        _ => Ok(account.run(lock.commit_done(tx, ())).await??),
    }
}

#[distributed_lock(key = "account", locks = db.locks, wait = "1m")]
async fn credit(
    db: &Database,
    lock: &LockGuard,
    tx: Transaction<'_>,
    before: impl Future<Output = ()>,
) -> Result<(), Error> {
    before.await;
    Ok(lock.commit_done(tx, ()).await?)
}

#[tokio::test]
async fn a_payment_cannot_commit_after_it_has_lost_the_lock_that_it_took_inside() {
    let db = Database::start().await;
    let mut client = db.server.client().await;
    for (payments, form) in (0..).zip([Form::Callee, Form::Run, Form::RunOfCommit]) {
        let stale = Box::pin(pay(&db, &mut client, form, true)).await;
        assert!(
            matches!(&stale, Err(Error::Lock(LockError::Lost { key, .. })) if key == "account"),
            "{stale:?}"
        );
        assert_eq!((db.count("writes").await, db.count("distlock.completions").await), (payments, payments));
        Box::pin(pay(&db, &mut client, form, false)).await.unwrap();
        assert_eq!(db.count("distlock.completions").await, payments + 1, "{form:?}");
    }
}

async fn take_snapshot(client: &mut Client, level: IsolationLevel) -> Transaction<'_> {
    let tx = client.build_transaction().isolation_level(level).start().await.unwrap();
    tx.batch_execute("INSERT INTO writes DEFAULT VALUES").await.unwrap();
    tx
}

#[tokio::test]
async fn an_enclosing_lock_is_only_skipped_if_the_snapshot_cannot_see_it() {
    let db = Database::start().await;
    let mut client = db.server.client().await;
    let lock = db.acquire("payment").await;
    let account =
        async || db.locks.lock("account").wait(LONG).on_lost(OnLost::Finish).acquire().await.unwrap();
    for level in [IsolationLevel::RepeatableRead, IsolationLevel::Serializable] {
        let older = take_snapshot(&mut client, level).await;
        account().await.run(lock.commit(older)).await.unwrap().unwrap();

        let seen = account().await;
        let newer = take_snapshot(&mut client, level).await;
        db.break_lock("account").await;
        assert_eq!(sqlstate(seen.run(lock.commit(newer)).await.unwrap()), "40001");

        let known_as_lost = account().await;
        db.break_lock("account").await;
        known_as_lost.renew().await.unwrap_err();
        let newer = take_snapshot(&mut client, level).await;
        assert_eq!(sqlstate(known_as_lost.run(lock.commit(newer)).await.unwrap()), LOST);

        let ticket = known_as_lost.run(async { lock.ticket() }).await.unwrap();
        let newer = take_snapshot(&mut client, level).await;
        assert_eq!(sqlstate(newer.execute("SELECT distlock.check($1)", &[&ticket]).await), LOST);
    }
    assert_eq!(db.count("writes").await, 2);
    assert!(lock.is_held());
}

#[tokio::test]
async fn a_commit_checks_each_of_a_thousand_keys() {
    let db = Database::start().await;
    let (mut client, own) = (db.server.client().await, db.acquire("own").await);
    let layers = db.locks.lock_all((0..1000).map(|number| format!("layer:{number}"))).on_lost(OnLost::Finish);
    for level in [IsolationLevel::ReadCommitted, IsolationLevel::Serializable] {
        let guard = layers.clone().wait(LONG).acquire().await.unwrap();
        assert_eq!(covered(&db, &guard.ticket()).await.len(), 1000);
        guard.commit(take_snapshot(&mut client, level).await).await.unwrap();
        guard.run(own.commit(take_snapshot(&mut client, level).await)).await.unwrap().unwrap();

        db.break_lock("layer:500").await;
        assert_eq!(
            sqlstate(guard.run(own.commit(take_snapshot(&mut client, level).await)).await.unwrap()),
            LOST
        );
        assert_eq!(sqlstate(guard.commit(take_snapshot(&mut client, level).await).await), LOST);
    }
    assert_eq!(db.count("writes").await, 4);
}
