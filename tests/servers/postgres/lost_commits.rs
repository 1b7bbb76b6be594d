//! A function can succeed although its work is rolled back or lost. No completion record may hide that from a retry.

use std::{process::Command, sync::Arc, time::Duration};

use axum::{Router, body::Body, http::Request, routing::post};
use distlock::{IdempotencyLayer, LockError, LockGuard, LockManager, distributed_lock};
use sqlx::{Acquire, PgConnection};
use test_support::{PostgresServer, Proxy, eventually, in_time};
use tokio::sync::Mutex;
use tower::ServiceExt;

use super::{
    LONG, SOON,
    commit::{Error, connect, insert, pay, retry},
    database::{Database, READ_COMMITTED, manager_at, sqlstate},
};

async fn acquire_once(locks: &LockManager, name: &str) -> LockGuard {
    locks.lock(name).once(LONG).acquire_once().await.unwrap()
}

/// How a function passes its completion record to the transaction.
#[derive(Debug, Clone, Copy)]
enum Way {
    CommitDone,
    DoneTicket,
    /// As programs did before the other two existed.
    Ticket,
}

const WAYS: [Way; 3] = [Way::CommitDone, Way::DoneTicket, Way::Ticket];

/// If `connection` is in a transaction, the function's own transaction is a savepoint.
#[distributed_lock(key = "job:{way:?}", locks = locks, once = "1h", wait = "10s", guard = lock)]
async fn work(
    locks: &LockManager,
    connection: &mut PgConnection,
    way: Way,
    before: impl Future<Output = ()>,
    after: impl Future<Output = ()>,
) -> Result<(), Error> {
    before.await;
    let mut tx = connection.begin().await?;
    insert(&mut tx, "").await?;
    let ticket = match way {
        Way::CommitDone => None,
        Way::DoneTicket => Some(lock.done_ticket()),
        Way::Ticket => Some(lock.ticket()),
    };
    if let Some(ticket) = ticket {
        sqlx::query("SELECT distlock.done($1)").bind(ticket).execute(&mut *tx).await?;
        tx.commit().await?;
    } else {
        lock.commit_done(tx, ()).await?;
    }
    after.await;
    Ok(())
}

#[tokio::test]
async fn the_callers_transaction_decides_about_the_record() {
    for way in WAYS {
        let db = Database::start().await;
        let mut connection = connect(&db.server.url()).await;
        for commits in [false, true] {
            let mut outer = connection.begin().await.unwrap();
            // A record of the library would wait for the transaction's, which has the same primary key.
            in_time(SOON, work(&db.locks, &mut outer, way, async {}, async {})).await.unwrap();
            assert_eq!(db.count("distlock.completions").await, 0, "{way:?}");
            if commits { outer.commit().await } else { outer.rollback().await }.unwrap();
        }
        let again = work(&db.locks, &mut connection, way, async {}, async {}).await;
        assert!(matches!(again, Err(Error::Lock(LockError::AlreadyDone { .. }))), "{way:?}: {again:?}");
        assert_eq!(db.count("writes").await, 1, "{way:?}");
    }
}

#[tokio::test]
async fn after_done_ticket_a_success_without_a_commit_is_not_recorded() {
    let db = Database::start().await;
    for ending in ["ROLLBACK", "ROLLBACK TO early; COMMIT"] {
        let lock = acquire_once(&db.locks, "job").await;
        let transaction = db.begin(READ_COMMITTED).await;
        transaction.0.batch_execute("SAVEPOINT early").await.unwrap();
        transaction.done(&lock.done_ticket()).await.unwrap();
        transaction.0.batch_execute(ending).await.unwrap();
        lock.complete().await.unwrap();
        assert_eq!(db.count("distlock.completions").await, 0, "{ending}");
    }
}

#[tokio::test]
async fn a_ticket_cannot_commit_done_again_after_the_library_has_stored_the_record() {
    let db = Database::start().await;
    // Without the release, this is the moment between the record and the release.
    db.execute(
        "CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER keep BEFORE DELETE ON distlock.leases FOR EACH ROW EXECUTE FUNCTION skip();
        CREATE TRIGGER stay BEFORE UPDATE OF is_released ON distlock.leases FOR EACH ROW EXECUTE FUNCTION skip()",
    )
    .await;
    let lock = acquire_once(&db.locks, "job").await;
    let ticket = lock.ticket();
    db.sql.execute("SELECT distlock.done($1)", &[&ticket]).await.unwrap();
    lock.complete().await.unwrap();
    assert_eq!(sqlstate(db.sql.execute("SELECT distlock.done($1)", &[&ticket]).await), "23505");
}

/// A primary and an asynchronous standby behind one address.
struct Pair {
    primary: Mutex<PostgresServer>,
    standby: Mutex<PostgresServer>,
    proxy: Proxy,
    url: String,
    locks: LockManager,
}

impl Pair {
    async fn start() -> Self {
        let primary = PostgresServer::start();
        primary.execute("CREATE TABLE writes (number serial, value text)").await;
        let proxy = Proxy::to(primary.port()).await;
        let url = PostgresServer::url_at(proxy.port());
        let locks = manager_at(&url).await;
        Self { standby: Mutex::new(primary.start_standby()), primary: Mutex::new(primary), proxy, url, locks }
    }

    /// Stops the standby when it has all current leases.
    async fn stop_replicating(&self) {
        let position: String =
            self.primary.lock().await.value("SELECT pg_current_wal_flush_lsn()::text").await;
        let mut standby = self.standby.lock().await;
        // The position can be in the middle of a record, which cannot be replayed yet. A promotion replays all that the
        // standby has received.
        let has_received = format!("SELECT coalesce(pg_last_wal_receive_lsn() >= '{position}', false)");
        eventually(SOON, || standby.value::<bool>(&has_received)).await;
        standby.stop();
    }

    async fn fail_over(&self) {
        self.primary.lock().await.kill();
        let mut standby = self.standby.lock().await;
        standby.start_again();
        standby.execute("SELECT pg_promote()").await;
        self.proxy.redirect(standby.port());
        self.proxy.cut();
    }

    async fn writes(&self) -> i64 {
        self.standby.lock().await.value("SELECT count(*) FROM writes").await
    }
}

#[tokio::test]
async fn a_retry_repeats_work_that_a_failover_has_lost() {
    for way in WAYS {
        let pair = Pair::start().await;
        let (locks, url) = (&pair.locks, &pair.url);
        work(locks, &mut connect(url).await, way, pair.stop_replicating(), pair.fail_over()).await.unwrap();
        assert_eq!(pair.writes().await, 0, "the failover loses the commit");
        work(locks, &mut connect(url).await, way, async {}, async {}).await.unwrap();
        assert_eq!(pair.writes().await, 1, "{way:?}");
    }
}

/// Pays through a failover that loses the commit, if this is the first call.
#[distributed_lock(key = "checkout", locks = pair.locks, detach)]
async fn checkout(pair: Arc<Pair>, is_first: bool) -> Result<i32, Error> {
    if !is_first {
        return Ok(retry(&pair.locks, &pair.url, "").await?.number);
    }
    let after = async {
        pair.fail_over().await;
        Ok(())
    };
    let mut connection = connect(&pair.url).await;
    Ok(Box::pin(pay(&pair.locks, &mut connection, "", pair.stop_replicating(), after)).await?.number)
}

#[tokio::test]
async fn the_layer_does_not_replay_a_response_whose_commit_was_lost() {
    let pair = Arc::new(Pair::start().await);
    let layer = IdempotencyLayer::new(pair.locks.clone(), |_| Some("customer".to_owned()));
    for (is_first, is_replay, writes) in [(true, false, 0), (false, false, 1), (false, true, 1)] {
        let shared = Arc::clone(&pair);
        let handler = move || async move { checkout(shared, is_first).await.unwrap().to_string() };
        let app = Router::new().route("/pay", post(handler)).route_layer(layer.clone());
        let request = Request::post("/pay").header("idempotency-key", "abc").body(Body::empty()).unwrap();
        let response = app.oneshot(request).await.unwrap();
        assert!(response.status().is_success(), "{response:?}");
        assert_eq!(response.headers().contains_key("idempotent-replayed"), is_replay);
        assert_eq!(pair.writes().await, writes);
    }
}

#[tokio::test]
async fn a_caller_does_not_record_a_replayed_result_that_a_failover_has_lost() {
    let pair = Pair::start().await;
    let (locks, url) = (&pair.locks, &pair.url);
    let order = acquire_once(locks, "order").await;
    pair.stop_replicating().await;
    retry(locks, url, "").await.unwrap();
    order.run(retry(locks, url, "")).await.unwrap().unwrap();
    pair.fail_over().await;
    order.complete().await.unwrap_err();
    acquire_once(locks, "order").await.complete().await.unwrap();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Interruption {
    Reconnect,
    Restart,
    Crash,
    /// The postmaster survives, and runs crash recovery.
    BackendCrash,
}

impl Interruption {
    /// Returns when the server accepts connections again.
    async fn happen(self, server: &mut PostgresServer) {
        match self {
            Self::Reconnect => {
                let managers = "pg_stat_activity WHERE application_name LIKE 'distlock%'";
                return server.execute(&format!("SELECT pg_terminate_backend(pid) FROM {managers}")).await;
            }
            Self::Restart => server.stop(),
            Self::Crash => server.kill(),
            Self::BackendCrash => {
                let starts = || server.log().matches("ready to accept connections").count();
                let (before, client) = (starts(), server.client().await);
                let backend: i32 = client.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
                assert!(
                    Command::new("kill").args(["-KILL", &backend.to_string()]).status().unwrap().success()
                );
                return eventually(SOON, || async { starts() > before }).await;
            }
        }
        server.start_again();
    }
}

#[tokio::test]
async fn checked_work_is_only_recorded_if_a_restart_cannot_have_lost_it() {
    use Interruption::{BackendCrash, Crash, Reconnect, Restart};
    let mut db = Database::start().await;
    for (round, interruption) in
        [Reconnect, BackendCrash, BackendCrash, Restart, Crash].into_iter().enumerate()
    {
        let mut client = db.server.client().await;
        let acquire = async |name: &str| acquire_once(&db.locks, &format!("{name}:{round}")).await;
        let (ticket, commit, caller) =
            (acquire("ticket").await, acquire("commit").await, acquire("caller").await);
        let (unchecked, checked_again) = (acquire("unchecked").await, acquire("again").await);
        client.execute("SELECT distlock.check($1)", &[&ticket.ticket()]).await.unwrap();
        let (savepoint, mut other_client) = (acquire("savepoint").await, db.server.client().await);
        let mut open = other_client.transaction().await.unwrap();
        savepoint.commit(open.transaction().await.unwrap()).await.unwrap();
        for lock in [&commit, &checked_again] {
            lock.renew().await.unwrap();
            lock.commit(client.transaction().await.unwrap()).await.unwrap();
        }
        let callee = async |client: &mut tokio_postgres::Client| {
            let lock = db.locks.lock("callee").acquire().await.unwrap();
            lock.commit(client.transaction().await.unwrap()).await.unwrap();
            lock.release().await.unwrap();
        };
        caller.run(callee(&mut client)).await.unwrap();
        // This flushes the callee's release.
        caller.renew().await.unwrap();

        interruption.happen(&mut db.server).await;
        drop(open);
        let mut client = db.server.client().await;
        checked_again.commit(client.transaction().await.unwrap()).await.unwrap();
        caller.run(callee(&mut client)).await.unwrap();

        let is_same_run = interruption == Reconnect;
        for (lock, is_recorded) in [
            (ticket, is_same_run),
            (savepoint, is_same_run),
            // These commits have waited for the disk, so a restart cannot lose them.
            (commit, true),
            (caller, true),
            (checked_again, true),
            (unchecked, true),
        ] {
            let name = lock.key().to_owned();
            assert_eq!(lock.complete().await.is_ok(), is_recorded, "{name} after {interruption:?}");
            assert_eq!(db.locks.inspect(&name).await.unwrap().is_some(), is_recorded, "{name}");
        }
    }
}

#[tokio::test]
async fn a_restart_prevents_the_record_of_a_caller_whose_callee_has_used_done_ticket() {
    let mut db = Database::start().await;
    let (caller, open) = (acquire_once(&db.locks, "caller").await, db.begin(READ_COMMITTED).await);
    let callee = async {
        let lock = acquire_once(&db.locks, "callee").await;
        open.done(&lock.done_ticket()).await.unwrap();
    };
    caller.run(callee).await.unwrap();
    Interruption::Crash.happen(&mut db.server).await;
    let error = caller.complete().await.unwrap_err();
    assert!(format!("{error:?}").contains("restarted or changed"), "{error:?}");
    assert_eq!(db.locks.inspect("caller").await.unwrap(), None);
}

#[tokio::test]
async fn a_job_that_is_cancelled_after_a_checked_chunk_is_not_recorded() {
    let db = Database::start().await;
    // The server keeps the lease after `max_hold`, so it would accept the record.
    let job = db.locks.lock("job").once(LONG).max_hold(Duration::from_secs(1)).acquire_once().await.unwrap();
    db.check(&job.ticket()).await.unwrap();
    in_time(SOON, job.lost()).await;
    job.complete().await.unwrap_err();
    assert_eq!(db.count("distlock.completions").await, 0);
}

/// How a job commits one of its chunks.
#[derive(Debug, Clone, Copy)]
enum Chunk {
    Commit,
    Ticket,
    Callee,
}

impl Chunk {
    const ALL: [Self; 3] = [Self::Commit, Self::Ticket, Self::Callee];

    async fn commit(self, locks: &LockManager, job: &LockGuard, url: &str, setting: &'static str) {
        let mut connection = connect(url).await;
        let mut tx = connection.begin().await.unwrap();
        sqlx::raw_sql(setting).execute(&mut *tx).await.unwrap();
        insert(&mut tx, "").await.unwrap();
        match self {
            Self::Commit => job.commit(tx).await.unwrap(),
            Self::Ticket => {
                // The manager has to notice the restart, or the latest ticket alone would prevent the record.
                eventually(SOON, || async { job.renew().await.is_ok() }).await;
                sqlx::query("SELECT distlock.check($1)").bind(job.ticket()).execute(&mut *tx).await.unwrap();
                tx.commit().await.unwrap();
            }
            Self::Callee => {
                let callee = async {
                    let lock =
                        locks.lock(uuid::Uuid::new_v4().to_string()).wait(SOON).acquire().await.unwrap();
                    lock.commit(tx).await.unwrap();
                };
                job.run(callee).await.unwrap();
            }
        }
    }
}

const AS_CONFIGURED: &str = "SELECT";

async fn start_jobs(locks: &LockManager, name: &str) -> Vec<(Chunk, LockGuard)> {
    let mut jobs = Vec::new();
    for chunk in Chunk::ALL {
        jobs.push((chunk, acquire_once(locks, &format!("{name}:{chunk:?}")).await));
    }
    jobs
}

#[tokio::test]
async fn a_restart_between_two_chunks_only_prevents_the_record_of_asynchronous_commits() {
    for default in ["on", "off"] {
        let mut db = Database::start_with(&[&format!("synchronous_commit={default}")]).await;
        let url = db.server.url();
        let mut jobs = Vec::new();
        for (name, setting, is_synchronous) in [
            ("default", AS_CONFIGURED, default == "on"),
            ("on", "SET LOCAL synchronous_commit = on", true),
            ("off", "SET LOCAL synchronous_commit = off", false),
        ] {
            for (chunk, job) in start_jobs(&db.locks, name).await {
                chunk.commit(&db.locks, &job, &url, setting).await;
                // A ticket cannot see its transaction's setting.
                let is_recorded = if let Chunk::Ticket = chunk { default == "on" } else { is_synchronous };
                jobs.push((chunk, job, is_recorded));
            }
        }
        Interruption::Crash.happen(&mut db.server).await;
        for (chunk, job, is_recorded) in jobs {
            chunk.commit(&db.locks, &job, &url, "SET LOCAL synchronous_commit = on").await;
            let name = job.key().to_owned();
            assert_eq!(job.complete().await.is_ok(), is_recorded, "{name}, by default {default}");
            assert_eq!(db.locks.inspect(&name).await.unwrap().is_some(), is_recorded, "{name}");
        }
    }
}

#[tokio::test]
async fn a_failover_between_two_chunks_prevents_the_record() {
    let pair = Pair::start().await;
    let jobs = start_jobs(&pair.locks, "job").await;
    pair.stop_replicating().await;
    for (chunk, job) in &jobs {
        chunk.commit(&pair.locks, job, &pair.url, AS_CONFIGURED).await;
    }
    pair.fail_over().await;
    for (chunk, job) in jobs {
        chunk.commit(&pair.locks, &job, &pair.url, AS_CONFIGURED).await;
        let error = job.complete().await.unwrap_err();
        assert!(format!("{error:?}").contains("restarted or changed"), "{chunk:?}: {error:?}");
    }
    assert_eq!(pair.writes().await, 3, "the failover loses each job's first chunk");
}
