//! URLs, TLS, the schema, and the errors of connecting to PostgreSQL.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use distlock::{LockError, LockManager, LockManagerBuilder, StoreErrorKind};
use test_support::PostgresServer;

mod certificates;
mod creation;
mod damage;
mod diagnosis;
mod earlier_versions;
mod environment;
mod fallback;
mod hosts;
mod mocks;
mod password_callback;
mod password_file;
mod poolers;
mod refusals;
mod rotating_roles;
mod schema;
#[cfg(target_os = "linux")]
mod shortage;
mod tls;
mod trials;
mod upgrade_locks;
mod upgrades;
mod urls;

const SOON: Duration = Duration::from_secs(20);

/// Returns a builder whose timeouts suffice on a busy machine.
fn patient(url: &str) -> LockManagerBuilder {
    LockManager::builder().url(url).connect_timeout(SOON).response_timeout(SOON)
}

/// Connects, and checks that a lock can be acquired and released.
async fn connect(url: &str) -> LockManager {
    let locks = patient(url).connect().await.unwrap_or_else(|error| panic!("{url}: {error}"));
    assert_works(&locks).await;
    locks
}

async fn assert_works(locks: &LockManager) {
    locks.lock("order:42").acquire().await.unwrap().release().await.unwrap();
}

async fn connect_error(url: &str) -> LockError {
    patient(url).connect().await.err().unwrap_or_else(|| panic!("{url} connected"))
}

/// Returns the error for an invalid URL, without connecting.
fn config_error(url: &str) -> LockError {
    let error = LockManager::builder().url(url).build().err().unwrap_or_else(|| panic!("{url} was accepted"));
    assert!(matches!(error, LockError::Config { .. }), "{error}");
    error
}

fn kind(error: &LockError) -> StoreErrorKind {
    let LockError::Store { source, .. } = error else { panic!("not a store error: {error}") };
    source.kind()
}

#[track_caller]
fn assert_mentions(message: &impl ToString, text: &str) {
    let message = message.to_string();
    assert!(message.contains(text), "`{text}` is missing from: {message}");
}

/// Starts a server that lets every role in without a password.
fn trusting_server(settings: &[&str]) -> PostgresServer {
    PostgresServer::start_with(settings, &[("pg_hba.conf", "host all all 127.0.0.1/32 trust")])
}

/// Starts a server on which `app` has this password. It is sent in clear text, because SCRAM is slow in a
/// debug build.
async fn server_with_password(password: &str) -> PostgresServer {
    let access = "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 password";
    let server = PostgresServer::start_with(&[], &[("pg_hba.conf", access)]);
    server.execute(&format!("CREATE ROLE app SUPERUSER LOGIN PASSWORD $${password}$$")).await;
    server
}

fn url_as(server: &PostgresServer, login: &str, database: &str) -> String {
    format!("postgres://{login}@127.0.0.1:{}/{database}", server.port())
}

/// Connects, and returns what the server knows about that connection. `expression` can use the columns of
/// `pg_stat_activity` and `pg_stat_ssl`.
async fn observe(server: &PostgresServer, url: &str, expression: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let name = format!("client{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let separator = if url.contains('?') { '&' } else { '?' };
    let _locks = connect(&format!("{url}{separator}application_name={name}")).await;
    let query = format!(
        "SELECT ({expression})::text FROM pg_stat_activity JOIN pg_stat_ssl USING (pid)
        WHERE application_name LIKE '% {name}'"
    );
    server.value(&query).await
}
