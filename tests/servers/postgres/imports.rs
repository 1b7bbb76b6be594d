//! One transaction that calls a locked function for each of its rows.

use distlock::{LockManager, distributed_lock};
use tokio_postgres::Transaction;

use super::{commit::Error, database::Database};

#[distributed_lock(key = "row:{row}", locks = locks, guard = lock)]
async fn import_row(locks: &LockManager, tx: &mut Transaction<'_>, row: i64) -> Result<(), Error> {
    lock.check(tx).await?;
    Ok(tx.batch_execute("INSERT INTO writes DEFAULT VALUES").await?)
}

async fn import(db: &Database, rows: i64) {
    let mut client = db.server.client().await;
    let mut tx = client.transaction().await.unwrap();
    let own_locks = "SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid()";
    let mut entries = Vec::new();
    for row in 0..rows {
        Box::pin(import_row(&db.locks, &mut tx, row)).await.unwrap();
        if row == 1 || row == rows - 1 {
            entries.push(tx.query_one(own_locks, &[]).await.unwrap().get::<_, i64>(0));
        }
    }
    assert_eq!(entries[0], entries[1], "entries in the lock table, after two rows and at the end");
    tx.commit().await.unwrap();
    assert_eq!(db.count("writes").await, rows);
}

#[tokio::test]
async fn an_import_takes_no_entries_in_the_lock_table() {
    import(&Database::start().await, 200).await;
}

#[tokio::test]
#[ignore = "`./test.sh long import` runs it"]
async fn an_import_of_20_000_rows_works_with_the_default_lock_table() {
    import(&Database::start_with(&["max_connections=100", "max_locks_per_transaction=64"]).await, 20_000)
        .await;
}
