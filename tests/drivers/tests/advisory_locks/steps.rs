// `main.rs` includes this file once for each version of sqlx.

use std::time::Duration;

use distlock::{LockManager, with_manager};
use futures_util::future::{BoxFuture, join_all};
use test_support::{PostgresServer, eventually, in_time};

mod transaction {
    use super::sqlx;

    include!(concat!(env!("OUT_DIR"), "/transaction.rs"));
}

mod session {
    use super::sqlx;

    include!(concat!(env!("OUT_DIR"), "/session.rs"));
}

const MINUTE: Duration = Duration::from_secs(60);

/// The view leaves out the short advisory locks that distlock takes for its own requests.
const SCHEMA: &str = "
    CREATE TABLE accounts AS SELECT 1::bigint AS id, 0::bigint AS cents;
    CREATE VIEW service_locks AS SELECT * FROM pg_locks
    WHERE locktype IN ('transactionid', 'tuple') OR (locktype = 'advisory' AND classid = 0 AND objid = 1)";

type Call<'a> = BoxFuture<'a, Result<(), Box<dyn std::error::Error + Send + Sync>>>;

/// Adds one cent under a transaction lock, and leaves the commit to its caller.
type Deposit = for<'a> fn(&'a mut sqlx::Transaction<'static, sqlx::Postgres>) -> Call<'a>;

const OLD: Deposit = |tx| Box::pin(transaction::old::deposit(tx, 1, 1));
const STEP_1: Deposit = |tx| Box::pin(transaction::step_1::deposit(tx, 1, 1));
const STEP_2: Deposit = |tx| Box::pin(transaction::step_2::deposit(tx, 1, 1));

/// Adds one cent under a session lock.
type Settle = fn(&sqlx::PgPool) -> Call<'_>;

const OLD_SESSION: Settle = |pool| Box::pin(session::old::settle(pool, 1, 1));
const SESSION_STEP_1: Settle = |pool| Box::pin(session::step_1::settle(pool, 1, 1));
const SESSION_STEP_2: Settle = |pool| Box::pin(session::step_2::settle(pool, 1, 1));

/// One instance of the service.
struct Instance {
    locks: LockManager,
    pool: sqlx::PgPool,
}

impl Instance {
    /// Returns the open transaction of the deposit.
    async fn deposit(&self, deposit: Deposit) -> sqlx::Transaction<'static, sqlx::Postgres> {
        let mut tx = self.pool.begin().await.unwrap();
        with_manager(self.locks.clone(), deposit(&mut tx)).await.unwrap();
        tx
    }

    fn settle(&self, settle: Settle) -> Call<'_> {
        Box::pin(with_manager(self.locks.clone(), settle(&self.pool)))
    }
}

/// A database with one account, and four instances that use it.
struct Bank {
    instances: Vec<Instance>,
    observer: tokio_postgres::Client,
    server: PostgresServer,
}

impl Bank {
    async fn start() -> Self {
        let server = PostgresServer::start();
        server.execute(SCHEMA).await;
        let mut instances = Vec::new();
        for _ in 0..4 {
            let locks = LockManager::connect(server.url()).await.unwrap();
            instances.push(Instance { locks, pool: sqlx::PgPool::connect_lazy(&server.url()).unwrap() });
        }
        Self { instances, observer: server.client().await, server }
    }

    async fn number(&self, query: &str) -> i64 {
        self.observer.query_one(query, &[]).await.unwrap().get(0)
    }

    /// Returns the balance, and resets it to zero.
    async fn withdraw_all(&self) -> i64 {
        let cents = self.number("SELECT cents FROM accounts").await;
        self.observer.batch_execute("UPDATE accounts SET cents = 0").await.unwrap();
        cents
    }

    async fn advisory_locks(&self) -> i64 {
        self.number("SELECT count(*) FROM service_locks WHERE locktype = 'advisory'").await
    }

    /// Waits until `calls` calls are waiting for the account's row, the advisory lock or distlock's lock.
    async fn has_blocked(&self, calls: i64) {
        const BLOCKED: &str = "SELECT (SELECT count(*) FROM service_locks WHERE NOT granted) \
                               + (SELECT coalesce(max(waiters), 0) FROM distlock.holders)";
        eventually(MINUTE, async || self.number(BLOCKED).await == calls).await;
    }

    /// Locks the account's row until the client is dropped. That stops a call between its read and its write.
    async fn block_writes(&self) -> tokio_postgres::Client {
        let blocker = self.server.client().await;
        blocker.batch_execute("BEGIN; SELECT FROM accounts FOR UPDATE").await.unwrap();
        blocker
    }

    /// Starts `second` after `first` has returned but before its commit. Returns how many of the updates are kept.
    async fn race_deposits(&self, first: Deposit, second: Deposit) -> i64 {
        let tx = self.instances[0].deposit(first).await;
        tokio::join!(async { self.instances[1].deposit(second).await.commit().await.unwrap() }, async {
            self.has_blocked(1).await;
            tx.commit().await.unwrap();
        });
        self.withdraw_all().await
    }

    /// Starts `second` between the read and the write of `first`. Returns how many of the updates are kept.
    async fn race_settlements(&self, first: Settle, second: Settle) -> i64 {
        let blocker = self.block_writes().await;
        tokio::join!(async { self.instances[0].settle(first).await.unwrap() }, async {
            self.has_blocked(1).await;
            tokio::join!(async { self.instances[1].settle(second).await.unwrap() }, async {
                self.has_blocked(2).await;
                drop(blocker);
            });
        });
        self.withdraw_all().await
    }
}

#[tokio::test]
async fn each_step_from_a_transaction_lock_loses_no_update_beside_the_previous_step() {
    let bank = Bank::start().await;
    for (previous, next) in [(OLD, STEP_1), (STEP_1, STEP_2)] {
        assert_eq!(bank.race_deposits(previous, next).await, 2);
        assert_eq!(bank.race_deposits(next, previous).await, 2);
        assert_eq!(bank.race_deposits(next, next).await, 2);

        let instances = bank.instances.iter().zip([previous, next, previous, next]);
        let runs = instances.map(async |(instance, deposit)| {
            for _ in 0..5 {
                instance.deposit(deposit).await.commit().await.unwrap();
            }
        });
        in_time(MINUTE, join_all(runs)).await;
        assert_eq!(bank.withdraw_all().await, 20);
    }
}

#[tokio::test]
async fn each_step_from_a_session_lock_loses_no_update_beside_the_previous_step() {
    let bank = Bank::start().await;
    for (previous, next) in [(OLD_SESSION, SESSION_STEP_1), (SESSION_STEP_1, SESSION_STEP_2)] {
        assert_eq!(bank.race_settlements(previous, next).await, 2);
        assert_eq!(bank.race_settlements(next, previous).await, 2);
        assert_eq!(bank.race_settlements(next, next).await, 2);

        let instances = bank.instances.iter().zip([previous, next, previous, next]);
        let runs = instances.map(async |(instance, settle)| {
            for _ in 0..5 {
                instance.settle(settle).await.unwrap();
            }
        });
        in_time(MINUTE, join_all(runs)).await;
        assert_eq!(bank.withdraw_all().await, 20);
    }
}

#[tokio::test]
async fn skipping_step_1_loses_an_update() {
    let bank = Bank::start().await;
    assert_eq!(bank.race_deposits(OLD, STEP_2).await, 1);
    assert_eq!(bank.race_settlements(OLD_SESSION, SESSION_STEP_2).await, 1);
}

#[tokio::test]
async fn a_function_that_returns_before_the_commit_loses_an_update_without_the_check() {
    let step_1: Deposit = |tx| Box::pin(transaction::step_1_unchecked::deposit(tx, 1, 1));
    let step_2: Deposit = |tx| Box::pin(transaction::step_2_unchecked::deposit(tx, 1, 1));
    let bank = Bank::start().await;
    assert_eq!(bank.race_deposits(step_2, step_2).await, 1);
    // The advisory lock hides the missing check until the first instance runs step 2.
    assert_eq!(bank.race_deposits(step_1, step_1).await, 2);
    assert_eq!(bank.race_deposits(step_1, STEP_2).await, 1);
}

#[tokio::test]
async fn a_cancelled_call_only_frees_its_session_lock_if_it_closes_the_connection() {
    let bank = Bank::start().await;
    let instance = &bank.instances[0];
    let cancel = async |settle| {
        let _blocker = bank.block_writes().await;
        tokio::select! {
            result = instance.settle(settle) => panic!("the call was not blocked: {result:?}"),
            () = bank.has_blocked(1) => assert_eq!(bank.advisory_locks().await, 1),
        }
    };
    cancel(SESSION_STEP_1).await;
    eventually(MINUTE, async || bank.advisory_locks().await == 0).await;
    eventually(MINUTE, async || instance.locks.inspect("account:1").await.unwrap().is_none()).await;

    cancel(|pool| Box::pin(session::step_1_unclosed::settle(pool, 1, 1))).await;
    eventually(MINUTE, async || instance.pool.num_idle() == 1).await;
    assert_eq!(bank.advisory_locks().await, 1);
}

#[tokio::test]
async fn a_call_that_has_lost_its_lease_only_commits_without_the_check() {
    let unchecked: Settle = |pool| Box::pin(session::step_2_unchecked::settle(pool, 1, 1));
    let bank = Bank::start().await;
    for (settle, stale_writes) in [(SESSION_STEP_2, 0), (unchecked, 1)] {
        let blocker = bank.block_writes().await;
        let (_, ()) = tokio::join!(bank.instances[0].settle(settle), async {
            bank.has_blocked(1).await;
            let operator = &bank.instances[1].locks;
            operator.break_lock(&operator.inspect("account:1").await.unwrap().unwrap()).await.unwrap();
            drop(blocker);
        });
        assert_eq!(bank.withdraw_all().await, stale_writes);
    }
}
