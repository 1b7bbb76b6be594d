//! A network that drops an idle connection without notifying either side.

use std::time::Duration;

use distlock::{LockError, LockManager};
use test_support::{PostgresServer, Proxy, free_port};
use tokio::time::sleep;

use super::database::{Database, builder, is_busy};

/// Longer than the worker assumes its connection to be alive. Its clock cannot be advanced from a test.
const PAUSE: Duration = Duration::from_millis(1100);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

async fn behind_proxy(db: &Database) -> (Proxy, LockManager) {
    let proxy = Proxy::to(db.server.port()).await;
    let builder = builder(&PostgresServer::url_at(proxy.port()));
    let locks = builder.response_timeout(RESPONSE_TIMEOUT).connect().await.unwrap();
    // This waits for the first sweep.
    locks.inspect("any").await.unwrap();
    (proxy, locks)
}

#[tokio::test]
async fn the_first_call_after_a_pause_succeeds() {
    let db = Database::start().await;
    let (proxy, locks) = behind_proxy(&db).await;
    let drop_silently = async || {
        proxy.strand();
        sleep(PAUSE).await;
    };
    drop_silently().await;
    let lock = locks.lock("k").acquire().await.unwrap();
    drop_silently().await;
    lock.renew().await.unwrap();
    assert!(is_busy(&db.locks, "k").await);
    drop_silently().await;
    lock.release().await.unwrap();
    assert!(!is_busy(&db.locks, "k").await);
}

#[tokio::test]
async fn a_slow_connection_is_kept_if_no_new_one_can_be_opened() {
    let db = Database::start().await;
    let (proxy, locks) = behind_proxy(&db).await;
    let lock = locks.lock("k").acquire().await.unwrap();
    proxy.redirect(free_port());
    proxy.let_replies_flow(false);
    sleep(PAUSE).await;
    let respond_late = async {
        sleep(RESPONSE_TIMEOUT / 3).await;
        proxy.let_replies_flow(true);
    };
    tokio::join!(lock.renew(), respond_late).0.unwrap();
}

#[tokio::test]
async fn a_request_is_not_sent_if_no_connection_responds() {
    let db = Database::start().await;
    let (proxy, locks) = behind_proxy(&db).await;
    proxy.redirect(free_port());
    proxy.let_replies_flow(false);
    sleep(PAUSE).await;
    let error = locks.lock("k").acquire().await.unwrap_err();
    let LockError::Store { source, .. } = &error else { panic!("{error:?}") };
    assert!(source.is_transient() && !source.outcome_unknown(), "{error:?}");
    assert!(!is_busy(&db.locks, "k").await);
}
