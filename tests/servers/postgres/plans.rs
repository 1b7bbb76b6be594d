//! The work that an operation causes on the server does not grow with the tables. Renewals wait for that work.

use super::database::{Database, READ_COMMITTED, is_busy};

/// The number of index entries of `distlock.completions` that this connection has read.
const ENTRIES_READ: &str = "SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid))::bigint
    FROM pg_index WHERE indrelid = 'distlock.completions'::regclass";

/// The server keeps a plan until the next `ANALYZE`, so a burst can meet a plan that was made for an empty table.
#[tokio::test]
async fn a_lookup_does_not_read_the_records_of_other_keys() {
    let db = Database::start_with(&["autovacuum=off"]).await;
    let lookups = "SELECT distlock.apply_5(
        actions => '{read_record,inspect,forget,correct_record}', key_ids => '{id,id,id,id}', lock_keys => NULL,
        callers => '{NULL,NULL,owner,owner}', leases_ms => NULL, permit_counts => NULL, lease_permits => '{0,0,0,0}',
        are_fenced => NULL, waits_us => NULL, windows_ms => NULL, payloads => NULL, expected_runs => NULL,
        must_release => NULL, own_channel => NULL, isolates => false, slots => NULL, are_first => NULL
    )";
    let insert = |first: u32, last: u32| {
        format!(
            "INSERT INTO distlock.completions (expires_at, grant_id, id, key, owner, result)
            SELECT now() + interval '1 h', gen_random_uuid(), sha256(int4send(n)), int4send(n), '', ''
            FROM generate_series({first}, {last}) AS n"
        )
    };
    for statements in [&insert(1, 1), "ANALYZE distlock.completions", lookups, &insert(2, 2000), "BEGIN"] {
        db.execute(statements).await;
    }
    let before: i64 = db.value(ENTRIES_READ).await;
    db.execute(lookups).await;
    assert_eq!(db.value::<i64>(ENTRIES_READ).await, before);
}

/// The open transaction keeps every old version of the row, so each write would slow down the next poll.
#[tokio::test]
async fn polls_do_not_rewrite_a_lease_that_a_transaction_keeps() {
    let db = Database::start().await;
    let lock = db.acquire("account").await;
    let transaction = db.begin(READ_COMMITTED).await;
    transaction.check(&lock.ticket()).await.unwrap();
    lock.release().await.unwrap();

    let version = "SELECT ctid::text FROM distlock.leases";
    let released: String = db.value(version).await;
    assert!(is_busy(&db.locks, "account").await);
    assert_eq!(db.value::<String>(version).await, released);
}
