//! The diesel-async code of `docs/postgres-transactions.md` loses its lease or times out in the middle of a transaction, and is
//! called again.

use std::time::Duration;

use diesel_async::pooled_connection::AsyncDieselConnectionManager;
use distlock::{LockError, LockManager, with_manager};
use test_support::{PostgresServer, eventually, in_time};

const SOON: Duration = Duration::from_secs(30);
const WAITS_FOR_A_ROW: &str = "SELECT EXISTS (SELECT FROM pg_stat_activity \
                               WHERE query LIKE 'UPDATE accounts%' AND wait_event = 'transactionid')";
const HAS_OPEN_TRANSACTION: &str = "SELECT EXISTS (SELECT FROM pg_stat_activity \
                                    WHERE query LIKE 'UPDATE accounts%' AND state = 'idle in transaction')";

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

#[test]
fn the_page_has_the_code_that_is_tested() {
    let block = format!("```rust\n{}```\n", include_str!("recipe.rs"));
    assert!(
        include_str!("../../../../docs/postgres-transactions.md").contains(&block),
        "docs/postgres-transactions.md lacks:\n{block}"
    );
}

struct Bank {
    locks: LockManager,
    server: PostgresServer,
}

impl Bank {
    async fn start() -> Self {
        let server = PostgresServer::start();
        server
            .execute("CREATE TABLE accounts (id bigint, cents bigint); INSERT INTO accounts VALUES (1, 0)")
            .await;
        // A renewal notices a loss within a third of the TTL.
        let locks =
            LockManager::builder().url(server.url()).ttl(Duration::from_secs(15)).connect().await.unwrap();
        Self { locks, server }
    }

    async fn call(&self, call: impl Future<Output = Outcome>) -> Outcome {
        in_time(SOON, with_manager(self.locks.clone(), call)).await
    }

    async fn balance(&self) -> i64 {
        self.server.value("SELECT cents FROM accounts").await
    }

    /// Holds up the deposit's `UPDATE`, and force-unlocks the account meanwhile.
    async fn lose_the_lease_of(&self, deposit: impl Future<Output = Outcome>) {
        let blocker = self.server.client().await;
        blocker.batch_execute("BEGIN; SELECT FROM accounts FOR UPDATE").await.unwrap();
        let (result, ()) = tokio::join!(self.call(deposit), async {
            eventually(SOON, || self.server.value(WAITS_FOR_A_ROW)).await;
            let holder = self.locks.inspect("account:1").await.unwrap().unwrap();
            assert!(self.locks.break_lock(&holder).await.unwrap());
        });
        let error = result.unwrap_err();
        assert!(matches!(error.downcast_ref(), Some(LockError::Lost { .. })), "{error}");
        blocker.batch_execute("ROLLBACK").await.unwrap();
    }

    async fn assert_later_deposits_are_stored(&self, deposit: impl AsyncFn() -> Outcome) {
        for count in 1..=10 {
            self.call(deposit()).await.unwrap();
            assert_eq!(self.balance().await, 100 * count);
        }
    }
}

mod with_bb8 {
    use std::fs::{self, File};

    use test_support::TempDir;

    use super::{AsyncDieselConnectionManager, Bank, LockError, SOON, eventually};

    include!("recipe.rs");

    async fn pool(bank: &Bank, size: u32) -> Pool<AsyncPgConnection> {
        let manager = AsyncDieselConnectionManager::new(bank.server.url());
        Pool::builder().max_size(size).min_idle(size).build(manager).await.unwrap()
    }

    #[tokio::test]
    async fn the_deposits_after_a_lost_lease_are_stored() {
        // With one connection, a later call would reuse the transaction. With more, it would wait for its row lock.
        for size in [1, 4] {
            let bank = Bank::start().await;
            let pool = pool(&bank, size).await;
            bank.lose_the_lease_of(deposit(&pool, 1, 7)).await;
            bank.assert_later_deposits_are_stored(async || deposit(&pool, 1, 100).await).await;
        }
    }

    #[tokio::test]
    async fn a_retry_deposits_again_but_issues_the_statements_once() {
        let bank = Bank::start().await;
        bank.server.execute("CREATE TABLE statements (account bigint, month text, cents bigint)").await;
        let pool = pool(&bank, 1).await;
        bank.call(check_database(&pool)).await.unwrap();
        for _ in 0..2 {
            bank.call(deposit(&pool, 1, 100)).await.unwrap();
        }
        bank.call(issue_statements(&pool, "2026-12")).await.unwrap();
        let error = bank.call(issue_statements(&pool, "2026-12")).await.unwrap_err();
        assert!(matches!(error.downcast_ref(), Some(LockError::AlreadyDone { .. })), "{error}");
        assert_eq!(bank.balance().await, 200);
        let statements = "SELECT string_agg(statements::text, ' ') FROM statements";
        assert_eq!(bank.server.value::<String>(statements).await, "(1,2026-12,200)");
    }

    #[tokio::test]
    async fn deposits_with_an_idempotency_key_are_stored_once_and_log_no_warning() {
        let bank = Bank::start().await;
        let (pool, directory) = (pool(&bank, 1).await, TempDir::new());
        let log = directory.path().join("log");
        let warnings = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
        let _default =
            tracing::subscriber::set_default(warnings.with_writer(File::create(&log).unwrap()).finish());
        for key in ["a", "a", "b"] {
            bank.call(deposit_once(&pool, 1, key, 100)).await.unwrap();
        }
        assert_eq!(bank.balance().await, 200);
        assert_eq!(fs::read_to_string(log).unwrap(), "");
    }

    #[tokio::test]
    async fn a_retry_succeeds_after_a_timeout_during_the_commit() {
        const SLOW_COMMIT: &str = "
            CREATE FUNCTION slow_commit() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
            CREATE CONSTRAINT TRIGGER slow_commit AFTER UPDATE ON accounts INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION slow_commit();
            SELECT pg_advisory_lock(1)";
        const IS_COMMITTING: &str =
            "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE query = 'COMMIT' AND wait_event = 'advisory')";
        let bank = Bank::start().await;
        let (pool, disk) = (pool(&bank, 2).await, bank.server.client().await);
        disk.batch_execute(SLOW_COMMIT).await.unwrap();
        tokio::select! {
            result = bank.call(deposit_once(&pool, 1, "a", 100)) => panic!("the commit was not slow: {result:?}"),
            () = eventually(SOON, || bank.server.value(IS_COMMITTING)) => {}
        }
        drop(disk);
        eventually(SOON, async || bank.balance().await == 100).await;
        bank.call(deposit_once(&pool, 1, "a", 100)).await.unwrap();
        assert_eq!(bank.balance().await, 100);
    }
}

#[expect(dead_code, reason = "these tests only deposit")]
mod with_deadpool {
    use super::{
        AsyncDieselConnectionManager, Bank, HAS_OPEN_TRANSACTION, SOON, WAITS_FOR_A_ROW, eventually,
    };

    /// Gives the recipe deadpool's `Pool` in place of bb8's.
    mod diesel_async {
        pub use ::diesel_async::*;

        pub mod pooled_connection {
            pub use ::diesel_async::pooled_connection::deadpool as bb8;
        }
    }

    include!("recipe.rs");

    /// Returns a pool with several idle connections.
    async fn pool(bank: &Bank) -> Pool<AsyncPgConnection> {
        let pool =
            Pool::builder(AsyncDieselConnectionManager::new(bank.server.url())).max_size(4).build().unwrap();
        futures_util::future::try_join_all((0..4).map(|_| pool.get())).await.unwrap();
        pool
    }

    #[tokio::test]
    async fn the_retry_waits_for_the_row_lock_of_the_cancelled_transaction() {
        let bank = Bank::start().await;
        let pool = pool(&bank).await;
        bank.lose_the_lease_of(deposit(&pool, 1, 7)).await;
        eventually(SOON, || bank.server.value(HAS_OPEN_TRANSACTION)).await;
        tokio::select! {
            result = bank.call(deposit(&pool, 1, 100)) => panic!("the retry returned {result:?}"),
            () = eventually(SOON, || bank.server.value(WAITS_FOR_A_ROW)) => {}
        }
    }

    #[tokio::test]
    async fn with_an_idle_timeout_the_deposits_after_a_lost_lease_are_stored() {
        let bank = Bank::start().await;
        bank.server.execute("ALTER ROLE CURRENT_USER SET idle_in_transaction_session_timeout = '5s'").await;
        let pool = pool(&bank).await;
        // The role's timeout is only meant for the pool, and not for the transaction that holds up the deposit.
        bank.server.execute("ALTER ROLE CURRENT_USER RESET idle_in_transaction_session_timeout").await;
        bank.lose_the_lease_of(deposit(&pool, 1, 7)).await;
        bank.assert_later_deposits_are_stored(async || deposit(&pool, 1, 100).await).await;
    }
}

/// The mistake that the page warns about.
mod with_a_kept_connection {
    use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl};
    use distlock::distributed_lock;

    use super::{Bank, Outcome};

    #[distributed_lock(key = "account:1", wait = "5s")]
    async fn deposit(db: &mut AsyncPgConnection) -> Outcome {
        let update = diesel::sql_query("UPDATE accounts SET cents = cents + 100");
        db.transaction(async move |tx| Ok(update.execute(tx).await.map(drop)?)).await
    }

    #[tokio::test]
    async fn the_deposits_after_a_lost_lease_succeed_and_store_nothing() {
        let bank = Bank::start().await;
        let mut db = AsyncPgConnection::establish(&bank.server.url()).await.unwrap();
        bank.lose_the_lease_of(deposit(&mut db)).await;
        for _ in 0..10 {
            bank.call(deposit(&mut db)).await.unwrap();
        }
        assert_eq!(bank.balance().await, 0);
    }
}
