//! The deposit of `docs/postgres-transactions.md` that runs in a savepoint, for a caller that commits even after an error.

use distlock::{LockManager, with_manager};
use sqlx::PgPool;
use test_support::{PostgresServer, eventually};

use crate::recipes::instance::EVENTUALLY;

include!("../short/savepoint.rs");

const WAITS_FOR_A_ROW: &str =
    "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'transactionid')";

struct Bank {
    locks: LockManager,
    pool: PgPool,
    server: PostgresServer,
}

impl Bank {
    async fn start() -> Self {
        let server = PostgresServer::start();
        server.execute("CREATE TABLE accounts AS SELECT 1::bigint AS id, 0::bigint AS cents").await;
        // No renewal notices a force unlock before `commit_done` does.
        let url = format!("{}?ttl=10m&connect_timeout=20s&response_timeout=20s", server.url());
        let locks = LockManager::connect(url).await.unwrap();
        Self { locks, pool: PgPool::connect_lazy(&server.url()).unwrap(), server }
    }

    async fn deposit(&self, tx: &mut PgTransaction<'_>) -> Result<(), Error> {
        with_manager(self.locks.clone(), deposit(tx, 1, "a", 100)).await
    }

    /// Locks the account's row until the client is dropped.
    async fn block_writes(&self) -> tokio_postgres::Client {
        let blocker = self.server.client().await;
        blocker.batch_execute("BEGIN; SELECT FROM accounts FOR UPDATE").await.unwrap();
        blocker
    }

    async fn has_blocked_write(&self) {
        eventually(EVENTUALLY, || self.server.value(WAITS_FOR_A_ROW)).await;
    }

    async fn balance_after_retries(&self) -> i64 {
        for _ in 0..2 {
            let mut tx = self.pool.begin().await.unwrap();
            self.deposit(&mut tx).await.unwrap();
            tx.commit().await.unwrap();
        }
        self.server.value("SELECT cents FROM accounts").await
    }
}

#[tokio::test]
async fn the_money_arrives_once_after_the_function_has_failed() {
    let bank = Bank::start().await;
    bank.server.execute("UPDATE accounts SET id = 2").await;
    let mut tx = bank.pool.begin().await.unwrap();
    let error = bank.deposit(&mut tx).await.unwrap_err();
    assert!(matches!(error.downcast_ref(), Some(sqlx::Error::RowNotFound)), "{error}");
    tx.commit().await.unwrap();

    bank.server.execute("UPDATE accounts SET id = 1").await;
    assert_eq!(bank.balance_after_retries().await, 100);
}

#[tokio::test]
async fn the_money_arrives_once_after_a_lost_lock() {
    let bank = Bank::start().await;
    let (mut tx, blocker) = (bank.pool.begin().await.unwrap(), bank.block_writes().await);
    let (result, ()) = tokio::join!(bank.deposit(&mut tx), async {
        bank.has_blocked_write().await;
        assert!(
            bank.locks.break_lock(&bank.locks.inspect("account:1").await.unwrap().unwrap()).await.unwrap()
        );
        drop(blocker);
    });
    tx.commit().await.unwrap();
    assert_eq!(bank.balance_after_retries().await, 100);
    assert!(result.is_err());
}

#[tokio::test]
async fn the_money_arrives_once_after_a_timeout() {
    let bank = Bank::start().await;
    let (mut tx, blocker) = (bank.pool.begin().await.unwrap(), bank.block_writes().await);
    tokio::select! {
        result = bank.deposit(&mut tx) => panic!("the write was not blocked: {result:?}"),
        () = bank.has_blocked_write() => drop(blocker),
    }
    tx.commit().await.unwrap();
    assert_eq!(bank.balance_after_retries().await, 100);
}

#[tokio::test]
async fn the_money_arrives_once_after_the_caller_has_rolled_back() {
    let bank = Bank::start().await;
    let mut tx = bank.pool.begin().await.unwrap();
    bank.deposit(&mut tx).await.unwrap();
    tx.rollback().await.unwrap();
    assert_eq!(bank.balance_after_retries().await, 100);
}
