//! A lock that only encloses a commit has been lost, and its holder has not noticed. No write may commit, at any
//! isolation level.

use std::time::Duration;

use distlock::{LockError, LockGuard, LockManager, distributed_lock};
use futures_util::future::LocalBoxFuture;
use futures_util::future::join_all;
use test_support::{PostgresServer, Proxy, in_time};
use tokio_postgres::{Client, IsolationLevel, Transaction};

use super::{
    LONG, SOON,
    commit::Error,
    database::{Database, LOST, builder, manager_at, sqlstate},
};

const LEVELS: [IsolationLevel; 3] =
    [IsolationLevel::ReadCommitted, IsolationLevel::RepeatableRead, IsolationLevel::Serializable];

/// Begins a transaction and writes, which takes the snapshot.
async fn write(client: &mut Client, level: IsolationLevel) -> Transaction<'_> {
    let tx = client.build_transaction().isolation_level(level).start().await.unwrap();
    tx.batch_execute("INSERT INTO writes DEFAULT VALUES").await.unwrap();
    tx
}

#[derive(Debug, Clone, Copy)]
enum Way {
    Commit,
    CommitDone,
    /// The function ignores the check's error, and commits anyway.
    Check,
    /// The manual's remedy for tickets: the callee also checks a ticket from its own guard.
    TicketOfEachGuard,
}

/// The manual's payment. `slow_work` runs under both locks, before the transaction begins.
#[distributed_lock(key = "payment:{level:?}:{way:?}", locks = locks, once = "1h", guard = lock, detach = false)]
async fn pay(
    locks: &LockManager,
    client: &mut Client,
    level: IsolationLevel,
    way: Way,
    slow_work: impl Future<Output = ()>,
) -> Result<(), Error> {
    credit(locks, client, lock, level, way, slow_work).await
}

/// The same without `once`, which `check` rejects.
#[distributed_lock(key = "payment", locks = locks, guard = lock)]
async fn pay_without_record(
    locks: &LockManager,
    client: &mut Client,
    level: IsolationLevel,
    slow_work: impl Future<Output = ()>,
) -> Result<(), Error> {
    credit(locks, client, lock, level, Way::Check, slow_work).await
}

#[distributed_lock(key = "account", locks = locks, wait = "1m", guard = account)]
async fn credit(
    locks: &LockManager,
    client: &mut Client,
    payment: &LockGuard,
    level: IsolationLevel,
    way: Way,
    slow_work: impl Future<Output = ()>,
) -> Result<(), Error> {
    slow_work.await;
    let mut tx = write(client, level).await;
    match way {
        Way::Commit => Ok(payment.commit(tx).await?),
        Way::CommitDone => Ok(payment.commit_done(tx, ()).await?),
        Way::Check => {
            let checked = payment.check(&mut tx).await;
            tx.commit().await?;
            Ok(checked?)
        }
        Way::TicketOfEachGuard => {
            tx.execute("SELECT distlock.check($1)", &[&account.ticket()]).await?;
            tx.execute("SELECT distlock.done($1)", &[&payment.done_ticket()]).await?;
            Ok(tx.commit().await?)
        }
    }
}

#[tokio::test]
async fn a_payment_cannot_commit_after_a_force_unlock_before_its_snapshot() {
    let db = Database::start().await;
    let (mut client, other, mut payments, mut records) = (db.server.client().await, db.manager().await, 0, 0);
    let mut pay = async |level, way, slow_work: LocalBoxFuture<'_, ()>| match way {
        Way::Check => Box::pin(pay_without_record(&db.locks, &mut client, level, slow_work)).await,
        _ => Box::pin(pay(&db.locks, &mut client, level, way, slow_work)).await,
    };
    for level in LEVELS {
        for way in [Way::Commit, Way::CommitDone, Way::Check, Way::TicketOfEachGuard] {
            let mut next_holder = None;
            let lose_account = async {
                db.break_lock("account").await;
                next_holder = Some(other.lock("account").acquire().await.unwrap());
            };
            match (way, pay(level, way, Box::pin(lose_account)).await) {
                (Way::TicketOfEachGuard, Err(Error::Postgres(error))) => {
                    assert_eq!(sqlstate::<()>(Err(error)), LOST);
                }
                (_, Err(Error::Lock(LockError::Lost { key, .. }))) => assert_eq!(key, "account"),
                (_, other) => panic!("{level:?}, {way:?}: {other:?}"),
            }
            assert_eq!(
                (db.count("writes").await, db.count("distlock.completions").await),
                (payments, records)
            );

            drop(next_holder);
            pay(level, way, Box::pin(async {})).await.unwrap();
            payments += 1;
            records += i64::from(!matches!(way, Way::Check));
        }
    }
}

#[tokio::test]
async fn a_payment_cannot_commit_after_a_failover_has_lost_its_account() {
    // Unless it follows, the manager stays connected to the old primary, which still has the lease.
    for manager_follows in [true, false] {
        let db = Database::start().await;
        let proxy = Proxy::to(db.server.port()).await;
        let locks = manager_at(&PostgresServer::url_at(proxy.port())).await;
        let payment = locks.lock("payment").acquire().await.unwrap();
        let standby = db.server.start_standby();
        standby.execute("SELECT pg_promote()").await;
        let account = locks.lock("account").acquire().await.unwrap();
        if manager_follows {
            proxy.redirect(standby.port());
            proxy.cut();
        }

        let mut client = standby.client().await;
        for level in LEVELS.into_iter().rev() {
            let committed = account.run(payment.commit(write(&mut client, level).await)).await;
            assert!(!matches!(committed, Ok(Ok(()))), "{level:?}");
        }
        assert_eq!(account.is_held(), !manager_follows);
        // The standby did get the other lease.
        payment.commit(write(&mut client, IsolationLevel::Serializable).await).await.unwrap();
        assert_eq!(standby.value::<i64>("SELECT count(*) FROM writes").await, 1);
    }
}

#[tokio::test]
async fn the_store_is_only_asked_about_a_skipped_lease_and_its_silence_aborts_the_transaction() {
    let db = Database::start().await;
    let proxy = Proxy::to(db.server.port()).await;
    let locks = builder(&PostgresServer::url_at(proxy.port())).response_timeout(Duration::from_secs(2));
    let (locks, mut client, mut other_client) =
        (locks.connect().await.unwrap(), db.server.client().await, db.server.client().await);
    let payment = locks.lock("payment").acquire().await.unwrap();
    let mut older = write(&mut client, IsolationLevel::RepeatableRead).await;
    let account = locks.lock("account").acquire().await.unwrap();
    proxy.let_requests_flow(false);

    let newer = write(&mut other_client, IsolationLevel::RepeatableRead).await;
    account.run(payment.commit(newer)).await.unwrap().unwrap();
    assert_eq!(sqlstate(in_time(SOON, account.run(payment.check(&mut older))).await.unwrap()), LOST);
    older.commit().await.unwrap();
    assert_eq!(db.count("writes").await, 1);
    assert!(account.is_held());
}

#[tokio::test]
async fn a_transaction_that_is_older_than_a_held_lock_commits_and_does_not_extend_the_lease() {
    let db = Database::start().await;
    let (mut client, payment) = (db.server.client().await, db.acquire("payment").await);
    let expiries = "SELECT string_agg(expires_at::text, ' ' ORDER BY key, permit) FROM distlock.leases";
    let requests =
        [db.locks.lock("account"), db.locks.lock("rates").shared(), db.locks.lock("slot").permits(100)];
    for request in requests.into_iter().chain([db.locks.lock_all(["a", "b"])]) {
        for level in LEVELS {
            let older = write(&mut client, level).await;
            let around = request.clone().wait(LONG).renew(false).acquire().await.unwrap();
            let before: String = db.value(expiries).await;
            around.run(payment.run(payment.commit(older))).await.unwrap().unwrap().unwrap();
            assert_eq!(db.value::<String>(expiries).await, before);
            around.release().await.unwrap();
        }
    }
    assert_eq!(db.count("writes").await, 12);
}

#[tokio::test]
async fn a_transfer_under_two_guards_fails_if_the_outer_one_is_lost() {
    let db = Database::start().await;
    let (mut client, from) = (db.server.client().await, db.acquire("from").await);
    for level in LEVELS {
        let to = db.acquire("to").await;
        db.break_lock("to").await;
        let with_ticket = async {
            let tx = write(&mut client, level).await;
            tx.execute("SELECT distlock.check($1)", &[&from.ticket()]).await
        };
        assert_eq!(sqlstate(to.run(from.run(with_ticket)).await.unwrap().unwrap()), LOST, "{level:?}");

        let after_the_run = async {
            from.run(async {}).await.unwrap();
            let tx = write(&mut client, level).await;
            tx.execute("SELECT distlock.check($1)", &[&from.ticket()]).await
        };
        assert_eq!(sqlstate(to.run(after_the_run).await.unwrap()), LOST, "{level:?}");

        let with_commit = async { from.commit(write(&mut client, level).await).await };
        let transferred = to.run(from.run(with_commit)).await;
        assert!(matches!(&transferred, Err(LockError::Lost { key, .. }) if key == "to"), "{transferred:?}");
    }
    assert_eq!(db.count("writes").await, 0);
}

#[distributed_lock(key = "job:{id}", locks = db.locks)]
async fn job(db: &Database, leader: &LockGuard, id: usize, is_lost: bool) -> Result<(), Error> {
    let mut client = db.server.client().await;
    let work = async {
        if is_lost {
            db.break_lock(&format!("job:{id}")).await;
            // This job keeps running until the others have committed.
            db.wait_for_count("writes", 3).await;
        } else {
            db.wait_for_count("distlock.leases WHERE key = 'shop:job:0'", 0).await;
        }
        leader.commit(write(&mut client, LEVELS[id % 3]).await).await
    };
    Ok(leader.run(work).await??)
}

#[tokio::test]
async fn a_lost_job_only_fails_its_own_commit_through_a_shared_guard() {
    let db = Database::start().await;
    let leader = db.acquire("leader").await;
    let results = join_all((0..4).map(|id| Box::pin(job(&db, &leader, id, id == 0)))).await;
    assert!(
        matches!(&results[0], Err(Error::Lock(LockError::Lost { key, .. })) if key == "job:0"),
        "{results:?}"
    );
    assert!(results[1..].iter().all(Result::is_ok), "{results:?}");
}
