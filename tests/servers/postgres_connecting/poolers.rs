//! A real `PgBouncer` whose pool is full, and other poolers as mocks of their rules.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use distlock::{LockError, LockManager, StoreErrorKind};
use futures_util::future::join_all;
use test_support::{PgBouncer, PostgresServer};
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    sync::watch,
};
use tokio_postgres::{Client, NoTls};

use super::{
    SOON, assert_mentions, connect, connect_error, kind,
    mocks::{accept_login, dial, forward, listen, read_body, read_startup, send_error, with_length},
    patient,
};

const POOL_SIZE: usize = 4;
const CLIENTS: usize = 2 * POOL_SIZE;

/// Opens a transaction, which occupies one of the pooler's server connections.
async fn begin(pooler: &PgBouncer) -> Client {
    let (client, connection) = tokio_postgres::connect(&pooler.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute("BEGIN").await.unwrap();
    client
}

/// Locks after `begin` once for each client, with a separate key, and returns the errors.
///
/// No client requests its lock before the transactions have filled the pool.
async fn close_month(server: &PostgresServer, pooler: &PgBouncer, locks: &LockManager) -> Vec<LockError> {
    server.execute("CREATE TABLE statements (account bigint)").await;
    let begun = watch::Sender::new(0);
    let calls = (0..CLIENTS).map(async |id| {
        let transaction = begin(pooler).await;
        begun.send_modify(|count| *count += 1);
        begun.subscribe().wait_for(|count| *count >= POOL_SIZE).await.unwrap();

        let lock = locks.lock(format!("account:{id}")).acquire().await?;
        let ticket = lock.ticket();
        let work = format!("SELECT distlock.check($t${ticket}$t$); INSERT INTO statements VALUES ({id})");
        transaction.batch_execute(&work).await.unwrap();
        lock.release().await?;
        transaction.batch_execute("COMMIT").await.unwrap();
        Ok(())
    });
    join_all(calls).await.into_iter().filter_map(Result::err).collect()
}

async fn assert_every_client_commits(server: &PostgresServer, pooler: &PgBouncer, manager_url: &str) {
    let errors = close_month(server, pooler, &connect(manager_url).await).await;
    assert!(errors.is_empty(), "{errors:?}");
    let accounts: i64 = server.value("SELECT count(DISTINCT account) FROM statements").await;
    assert_eq!(usize::try_from(accounts), Ok(CLIENTS));
}

/// Returns a connected manager whose timeouts are short enough to wait for.
async fn impatient_manager(url: &str) -> LockManager {
    // Creating the schema can take longer than those timeouts.
    connect(url).await.shutdown().await;
    let timeout = Duration::from_secs(2);
    let locks = LockManager::builder().url(url).connect_timeout(timeout).response_timeout(timeout);
    let locks = locks.build().unwrap();
    locks.lock("first").wait(SOON).run(async {}).await.unwrap();
    locks
}

/// Returns the errors of two calls that get no response. The first closes the connection, so the second has to connect.
async fn response_and_connect_timeouts(locks: &LockManager) -> [LockError; 2] {
    let response = locks.lock("order:1").acquire().await.unwrap_err();
    assert_eq!(kind(&response), StoreErrorKind::TimedOut, "{response}");
    let connect = locks.lock("order:2").acquire().await.unwrap_err();
    assert_eq!(kind(&connect), StoreErrorKind::Unreachable, "{connect}");
    assert_mentions(&connect, "timed out connecting");
    [response, connect]
}

#[track_caller]
fn assert_names_the_full_pool(error: &LockError) {
    assert_mentions(error, "pool is full");
    assert_mentions(error, "inside open transactions, give the manager a direct URL or a separate pool");
}

#[tokio::test]
async fn locks_inside_transactions_that_fill_the_pool_work_with_a_direct_url() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server, POOL_SIZE);
    assert_every_client_commits(&server, &pooler, &server.url()).await;
}

#[tokio::test]
async fn locks_inside_transactions_that_fill_the_pool_work_with_a_separate_pool() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server, POOL_SIZE);
    assert_every_client_commits(&server, &pooler, &pooler.separate_pool_url()).await;
}

#[tokio::test]
async fn locks_inside_transactions_that_fill_the_managers_pool_fail_with_the_cause() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server, POOL_SIZE);
    let errors = close_month(&server, &pooler, &impatient_manager(&pooler.url()).await).await;
    assert!(!errors.is_empty());
    errors.iter().for_each(assert_names_the_full_pool);
}

#[tokio::test]
async fn both_timeouts_name_a_full_pool_and_the_manager_recovers() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server, 1);
    let locks = impatient_manager(&pooler.url()).await;
    let transaction = begin(&pooler).await;
    response_and_connect_timeouts(&locks).await.iter().for_each(assert_names_the_full_pool);

    transaction.batch_execute("COMMIT").await.unwrap();
    locks.lock("order:3").wait(SOON).run(async {}).await.unwrap();
}

#[tokio::test]
async fn neither_timeout_blames_a_pool_on_a_direct_connection() {
    let server = PostgresServer::start();
    let locks = impatient_manager(&server.url()).await;
    server.pause();
    let errors = response_and_connect_timeouts(&locks).await;
    server.resume();
    for error in errors {
        assert!(!error.to_string().contains("pool"), "{error}");
    }
}

/// Starts a pooler that rejects the first three logins, as Supavisor does while it is full, and returns its URL.
async fn briefly_full_pooler(server: &PostgresServer) -> String {
    let (port, logins) = (server.port(), Arc::new(AtomicU32::new(0)));
    let pooler = listen(move |mut client| {
        let is_full = logins.fetch_add(1, Ordering::Relaxed) < 3;
        async move {
            let startup = read_startup(&mut client).await?;
            if is_full {
                send_error(&mut client, "FATAL", "XX000", "Max client connections reached").await
            } else {
                forward(client, port, &startup).await
            }
        }
    });
    PostgresServer::url_at(pooler.await)
}

#[tokio::test]
async fn a_wait_and_a_campaign_outlast_an_unknown_login_error() {
    let server = PostgresServer::start();
    let locks = patient(&briefly_full_pooler(&server).await).build().unwrap();
    locks.lock("nightly").wait(SOON * 3).run(async {}).await.unwrap();

    let locks = patient(&briefly_full_pooler(&server).await).build().unwrap();
    drop(locks.lock("leader").election().campaign().await.unwrap());
}

#[tokio::test]
async fn a_poolers_login_error_is_permanent_only_if_its_message_is_known() {
    for (message, expected) in [
        ("Couldn't connect to compute node", StoreErrorKind::Unavailable),
        ("password authentication failed for user 'app'", StoreErrorKind::Refused),
        ("Tenant or user not found", StoreErrorKind::Refused),
    ] {
        let pooler = listen(move |mut client| async move {
            read_startup(&mut client).await?;
            send_error(&mut client, "FATAL", "XX000", message).await
        });
        assert_eq!(kind(&connect_error(&PostgresServer::url_at(pooler.await)).await), expected, "{message}");
    }
}

#[tokio::test]
async fn an_unknown_error_for_the_first_query_is_transient() {
    let pooler = listen(|mut client| async move {
        accept_login(&mut client, &[]).await?;
        client.read_u8().await?;
        read_body(&mut client).await?;
        send_error(&mut client, "ERROR", "XX000", "no server connection is available").await?;
        io::copy(&mut client, &mut io::sink()).await.map(drop)
    });
    assert_eq!(
        kind(&connect_error(&PostgresServer::url_at(pooler.await)).await),
        StoreErrorKind::Unavailable
    );
}

/// `PgDog` rejects a query string that has `SET` alongside other statements, and handles `set_config` like `SET`.
#[tokio::test]
async fn no_query_string_has_a_set_statement() {
    let server = PostgresServer::start();
    let (port, queries) = (server.port(), Arc::new(Mutex::new(Vec::new())));
    let seen = Arc::clone(&queries);
    let pooler = listen(move |mut client| {
        let seen = Arc::clone(&seen);
        async move {
            let startup = read_startup(&mut client).await?;
            let (mut replies, mut server) = dial(port, &startup).await?.into_split();
            let (mut requests, mut client) = client.into_split();
            tokio::spawn(async move { io::copy(&mut replies, &mut client).await });
            loop {
                let (tag, body) = (requests.read_u8().await?, read_body(&mut requests).await?);
                if tag == b'Q' {
                    seen.lock().unwrap().push(String::from_utf8_lossy(&body).into_owned());
                }
                server.write_all(&[vec![tag], with_length(&body)].concat()).await?;
            }
        }
    });
    connect(&PostgresServer::url_at(pooler.await)).await.diagnose().await;

    let queries = queries.lock().unwrap();
    assert!(queries.iter().any(|query| query.contains("CREATE SCHEMA")), "the schema was not created");
    for query in queries.iter() {
        // The body of a `DO` block is a string to the pooler.
        let outside_of_blocks = query.split("DO $").next().unwrap();
        let is_set = |statement: &str| statement.trim_start().starts_with("SET ");
        assert!(!outside_of_blocks.split(';').any(is_set), "{query}");
        assert!(!outside_of_blocks.contains("SELECT pg_catalog.set_config"), "{query}");
    }
}
