//! A job for all accounts runs during a deposit. Their keys differ, so neither excludes the other, as rule 1 of
//! `docs/postgres.md` explains.

use std::sync::Arc;

use distlock::{LockError, LockManager, distributed_lock, with_manager};
use futures_util::FutureExt;
use sqlx::PgPool;
use test_support::{PostgresServer, eventually, in_time};

use super::instance::EVENTUALLY;

type Error = Box<dyn std::error::Error + Send + Sync>;

const OPENING_BALANCE: i64 = 10_000;
const DEPOSIT: i64 = 7;
/// One percent, rounded down, with or without the deposit.
const INTEREST: i64 = 100;

const READ: &str = "SELECT cents FROM accounts WHERE id = $1";
const LOCKING_READ: &str = "SELECT cents FROM accounts WHERE id = $1 FOR NO KEY UPDATE";
const WRITE: &str = "UPDATE accounts SET cents = $2 WHERE id = $1";

#[derive(Clone)]
struct Bank {
    locks: LockManager,
    pool: PgPool,
    server: Arc<PostgresServer>,
}

impl Bank {
    async fn start() -> Self {
        let server = Arc::new(PostgresServer::start());
        let tables = format!(
            "CREATE TABLE accounts (id bigint PRIMARY KEY, cents bigint);
             CREATE TABLE statements (account bigint REFERENCES accounts, month text, cents bigint);
             INSERT INTO accounts VALUES (1, {OPENING_BALANCE}), (2, 0)"
        );
        server.execute(&tables).await;
        let url = format!("{}?connect_timeout=20s&response_timeout=20s", server.url());
        let locks = LockManager::connect(url).await.unwrap();
        Self { locks, pool: PgPool::connect_lazy(&server.url()).unwrap(), server }
    }

    /// Returns how much the first account has gained.
    async fn gain(&self) -> i64 {
        self.server.value::<i64>("SELECT cents FROM accounts WHERE id = 1").await - OPENING_BALANCE
    }

    /// Returns a call that starts when it is first polled. It gets a task, or it would run under the poller's lock.
    fn separately<F>(&self, call: impl FnOnce(Self) -> F) -> impl Future<Output = ()> + Clone
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let call = call(self.clone());
        async { in_time(EVENTUALLY, tokio::spawn(call)).await.unwrap().unwrap() }.shared()
    }

    /// Polls a call until it returns or waits for a row lock.
    async fn run_until_blocked(&self, call: impl Future<Output = ()>) {
        let is_blocked = "SELECT EXISTS (SELECT FROM pg_stat_activity
                          WHERE wait_event = 'transactionid' AND query LIKE '%accounts%')";
        tokio::select! {
            () = call => {}
            () = eventually(EVENTUALLY, || self.server.value(is_blocked)) => {}
        }
    }

    #[distributed_lock(key = "account:1", guard = lock, locks = self.locks)]
    async fn deposit(&self, read: &'static str, before_write: impl Future) -> Result<(), Error> {
        let mut tx = self.pool.begin().await?;
        let cents: i64 = sqlx::query_scalar(read).bind(1_i64).fetch_one(&mut *tx).await?;
        before_write.await;
        sqlx::query(WRITE).bind(1_i64).bind(cents + DEPOSIT).execute(&mut *tx).await?;
        Ok(lock.commit(tx).await?)
    }

    #[distributed_lock(key = "interest", once = "40d", guard = lock, locks = self.locks)]
    async fn pay_interest(&self, before_commit: impl Future) -> Result<(), Error> {
        let mut tx = self.pool.begin().await?;
        sqlx::query("UPDATE accounts SET cents = cents + cents / 100").execute(&mut *tx).await?;
        before_commit.await;
        Ok(lock.commit_done(tx, ()).await?)
    }

    #[distributed_lock(key = "interest", once = "40d", guard = lock, locks = self.locks)]
    async fn read_and_pay_interest(
        &self,
        read: &'static str,
        before_write: impl Future,
    ) -> Result<(), Error> {
        let mut tx = self.pool.begin().await?;
        let mut balances = Vec::<(i64, i64)>::new();
        for id in [1, 2] {
            balances.push((id, sqlx::query_scalar(read).bind(id).fetch_one(&mut *tx).await?));
        }
        before_write.await;
        for (id, cents) in balances {
            sqlx::query(WRITE).bind(id).bind(cents + cents / 100).execute(&mut *tx).await?;
        }
        Ok(lock.commit_done(tx, ()).await?)
    }
}

#[tokio::test]
async fn a_deposit_that_reads_before_the_job_only_keeps_the_interest_with_a_row_lock() {
    for (read, gain) in [(READ, DEPOSIT), (LOCKING_READ, DEPOSIT + INTEREST)] {
        let bank = Bank::start().await;
        let job = bank.separately(|bank| async move { bank.pay_interest(async {}).await });
        bank.deposit(read, bank.run_until_blocked(job.clone())).await.unwrap();
        job.await;
        assert_eq!(bank.gain().await, gain, "{read}");
    }
}

#[tokio::test]
async fn a_deposit_that_reads_during_the_job_only_keeps_the_interest_with_a_row_lock() {
    for (read, gain) in [(READ, DEPOSIT), (LOCKING_READ, DEPOSIT + INTEREST)] {
        let bank = Bank::start().await;
        let deposit = bank.separately(|bank| async move { bank.deposit(read, async {}).await });
        bank.pay_interest(bank.run_until_blocked(deposit.clone())).await.unwrap();
        deposit.await;
        assert_eq!(bank.gain().await, gain, "{read}");
    }
}

#[tokio::test]
async fn a_job_that_reads_the_balances_only_keeps_a_deposit_with_a_row_lock() {
    for (read, gain) in [(READ, INTEREST), (LOCKING_READ, DEPOSIT + INTEREST)] {
        let bank = Bank::start().await;
        let deposit = bank.separately(|bank| async move { bank.deposit(LOCKING_READ, async {}).await });
        bank.read_and_pay_interest(read, bank.run_until_blocked(deposit.clone())).await.unwrap();
        deposit.await;
        assert_eq!(bank.gain().await, gain, "{read}");
    }
}

mod statements {
    use futures_util::{FutureExt, future::join};

    use super::{Bank, DEPOSIT, EVENTUALLY, LOCKING_READ, LockError, READ, in_time, with_manager};

    include!("short/statements.rs");

    #[tokio::test]
    async fn the_pages_job_runs_once_and_a_deposit_overwrites_none_of_its_work() {
        let bank = Bank::start().await;
        let mut client = bank.server.client().await;
        let mut job =
            async || with_manager(bank.locks.clone(), issue_statements(&mut client, "2026-12")).await;
        let before_write = async {
            in_time(EVENTUALLY, job()).await.unwrap();
            assert_eq!(bank.gain().await, 0, "the job changed a balance without the account's lock");
        };
        bank.deposit(READ, before_write).await.unwrap();
        assert_eq!(bank.gain().await, DEPOSIT);

        let error = job().await.unwrap_err();
        assert!(matches!(error.downcast_ref(), Some(LockError::AlreadyDone { .. })), "{error}");
        let statements = "SELECT string_agg(statements::text, ' ' ORDER BY account) FROM statements";
        assert_eq!(bank.server.value::<String>(statements).await, "(1,2026-12,10000) (2,2026-12,0)");
    }

    /// The job's foreign key locks each account with `FOR KEY SHARE`, in the order of the table. The transfer locks its two
    /// accounts in the other order.
    #[tokio::test]
    async fn a_transfer_deadlocks_with_the_pages_job_only_with_for_update() {
        const FOR_UPDATE: &str = "SELECT cents FROM accounts WHERE id = $1 FOR UPDATE";
        for (read, deadlocks) in [(FOR_UPDATE, 1), (LOCKING_READ, 0)] {
            let bank = Bank::start().await;
            let mut client = bank.server.client().await;
            let mut transfer = bank.pool.begin().await.unwrap();
            sqlx::query(read).bind(2_i64).execute(&mut *transfer).await.unwrap();
            let job = with_manager(bank.locks.clone(), issue_statements(&mut client, "2026-12"));
            let job = job.map(|issued| issued.map_err(|error| format!("{error:?}"))).shared();
            bank.run_until_blocked(job.clone().map(drop)).await;
            let finish = async {
                sqlx::query(read).bind(1_i64).execute(&mut *transfer).await?;
                transfer.commit().await
            };
            let (issued, transferred) = in_time(EVENTUALLY, join(job, finish)).await;
            let errors: Vec<_> =
                issued.err().into_iter().chain(transferred.err().map(|error| format!("{error:?}"))).collect();
            assert_eq!(errors.len(), deadlocks, "{read}: {errors:?}");
            assert!(errors.iter().all(|error| error.contains("deadlock detected")), "{errors:?}");
        }
    }
}
