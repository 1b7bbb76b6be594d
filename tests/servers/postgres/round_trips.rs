//! What a call costs in requests and durable commits.

use distlock::{LockManager, distributed_lock};
use sqlx::{Acquire, PgConnection};

use super::{
    LONG,
    commit::{Error, connect, insert},
    database::Database,
};

#[distributed_lock(key = "payment:{key}", locks = locks, once = "24h", wait = "10s", replay, fingerprint = none, guard = lock)]
async fn pay(locks: &LockManager, connection: &mut PgConnection, key: u32) -> Result<i32, Error> {
    let mut tx = connection.begin().await?;
    let number = insert(&mut tx, "").await?.number;
    Ok(lock.commit_done(tx, number).await?)
}

/// Records, for each transaction that changes a lease or a record, whether its commit waits for the disk.
const RECORD_COMMITS: &str = "CREATE TABLE commits (id xid8 PRIMARY KEY, is_durable boolean);
    CREATE FUNCTION record_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO public.commits VALUES (pg_current_xact_id(), current_setting('synchronous_commit') <> 'off')
        ON CONFLICT DO NOTHING;
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER record AFTER INSERT OR UPDATE OR DELETE ON distlock.leases INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION record_commit();
    CREATE CONSTRAINT TRIGGER record AFTER INSERT OR UPDATE OR DELETE ON distlock.completions INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION record_commit()";

#[tokio::test]
async fn a_payment_takes_two_requests_and_two_durable_commits_and_a_replay_takes_one_request() {
    let db = Database::start_with(&["log_statement=all", "log_line_prefix=%a:"]).await;
    db.execute(RECORD_COMMITS).await;
    let mut connection = connect(&db.server.url()).await;
    let requests = || {
        let log = db.server.log();
        log.lines().filter(|line| line.starts_with("distlock_") && line.contains("LOG:")).count()
    };
    let before = requests();
    assert_eq!(pay(&db.locks, &mut connection, 1).await.unwrap(), 1);
    assert_eq!((requests() - before, db.count("commits WHERE is_durable").await), (2, 2));
    assert_eq!(pay(&db.locks, &mut connection, 1).await.unwrap(), 1);
    assert_eq!((requests() - before, db.count("commits WHERE is_durable").await), (3, 2));
}

#[tokio::test]
async fn a_checked_commit_under_once_takes_one_query_before_its_commit() {
    let db = Database::start_with(&["log_statement=all", "log_line_prefix=%a:"]).await;
    let mut connection = connect(&format!("{}?application_name=shop", db.server.url())).await;
    let statements = || db.server.log().lines().filter(|line| line.starts_with("shop:LOG:")).count();
    let older = connection.begin().await.unwrap();
    let lock = db.locks.lock("job").once(LONG).acquire_once().await.unwrap();
    let before = statements();
    lock.commit(older).await.unwrap();
    assert_eq!(statements() - before, 2);
    lock.commit(connection.begin().await.unwrap()).await.unwrap();
    assert_eq!(statements() - before, 2 + 3);
}

/// Pgpool-II and `PgDog` can send a `SELECT` to a standby unless it starts with this comment.
#[tokio::test]
async fn the_queries_in_the_users_transaction_are_marked_for_the_primary() {
    let db = Database::start_with(&["log_statement=all"]).await;
    let mut connection = connect(&db.server.url()).await;
    pay(&db.locks, &mut connection, 1).await.unwrap();
    db.locks.lock("k").acquire().await.unwrap().commit(connection.begin().await.unwrap()).await.unwrap();
    let log = db.server.log();
    for call in ["WHERE distlock.check(", "WHERE distlock.done("] {
        let query = log.lines().rfind(|line| line.contains(call)).unwrap();
        assert!(query.contains(": /* pgdog_role: primary */ SELECT"), "{query}");
    }
}
