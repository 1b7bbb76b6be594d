//! The transfer of `docs/locks.md` with the page's row for duplicates. The locks are on Redis, and the process is killed
//! during a slow `COMMIT`.

use std::{cell::RefCell, env, process::Command};

use distlock::{LockManager, with_manager};
use test_support::{PostgresServer, RedisServer, eventually};
use tokio_postgres::NoTls;

use crate::recipes::instance::{EVENTUALLY, Instance};

include!("../short/transfer.rs");

const TEST: &str = "recipes::retries::transfer_row::a_crash_during_a_slow_commit_moves_the_money_once";

/// Every `COMMIT` of a transfer waits for advisory lock 1.
const SCHEMA: &str = "
    CREATE TABLE accounts AS SELECT 0::bigint AS cents;
    CREATE FUNCTION slow_commit() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER slow_commit AFTER UPDATE ON accounts INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION slow_commit()";

thread_local! {
    /// The recipe passes no state to `move_money`.
    static DATABASE_URL: RefCell<String> = RefCell::default();
}

/// Returns the page's `CREATE TABLE` and `INSERT`.
fn statements() -> (&'static str, &'static str) {
    let blocks =
        include_str!("../../../../docs/locks.md").split("```").filter_map(|part| part.strip_prefix("sql\n"));
    let block = blocks.into_iter().find(|block| block.contains("TABLE transfers")).unwrap();
    block.split_once(';').unwrap()
}

async fn move_money(idempotency_key: &str, from: u64, _to: u64, cents: u64) -> Result<(), BoxError> {
    let (mut client, connection) =
        tokio_postgres::connect(&DATABASE_URL.with_borrow(Clone::clone), NoTls).await?;
    tokio::spawn(connection);
    let tx = client.transaction().await?;
    if tx.execute(statements().1, &[&i64::try_from(from)?, &idempotency_key]).await? == 1 {
        tx.execute("UPDATE accounts SET cents = cents + $1", &[&i64::try_from(cents)?]).await?;
    }
    Ok(tx.commit().await?)
}

async fn pay(redis_url: String, database_url: String, key: &str) {
    DATABASE_URL.set(database_url);
    let locks = LockManager::connect(redis_url).await.unwrap();
    with_manager(locks, transfer(key.to_owned(), 1, 2, 100)).await.unwrap();
}

#[tokio::test]
async fn a_crash_during_a_slow_commit_moves_the_money_once() {
    if let (Ok(redis), Ok(database)) = (env::var("TRANSFER_LOCKS"), env::var("TRANSFER_DATABASE")) {
        return pay(redis, database, "a").await;
    }
    let (redis, database) = (RedisServer::start(), PostgresServer::start());
    database.execute(&format!("{}; {SCHEMA}", statements().0)).await;
    let disk = database.client().await;
    disk.batch_execute("SELECT pg_advisory_lock(1)").await.unwrap();
    let blocked = async |count: i64| {
        let query = "SELECT count(*) FROM pg_locks WHERE NOT granted";
        eventually(EVENTUALLY, async || database.value::<i64>(query).await == count).await;
    };

    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", TEST]).env("TRANSFER_LOCKS", redis.url_with_long_timeouts());
    let first = Instance::start(
        command.env("TRANSFER_DATABASE", database.url()),
        &redis.directory().join("first.log"),
    );
    blocked(1).await;
    drop(first);
    for key in ["lock:transfer:1:a", "lock:account:1", "lock:account:2"] {
        redis.expire(key).await;
    }

    tokio::join!(pay(redis.url_with_long_timeouts(), database.url(), "a"), async {
        blocked(2).await;
        drop(disk);
    });
    assert_eq!(database.value::<i64>("SELECT cents FROM accounts").await, 100);
    pay(redis.url_with_long_timeouts(), database.url(), "b").await;
    assert_eq!(database.value::<i64>("SELECT cents FROM accounts").await, 200);
}
