//! A store's `open` applies the settings in its URL, as `connect` does.

use std::time::Duration;

use distlock::{
    LockError, LockManager, LockManagerBuilder, StoreErrorKind,
    store::{ClusterStore, RedisStore},
};
use test_support::RedisServer;

use super::{fault, works};

fn opened(url: &str) -> LockManagerBuilder {
    LockManager::builder().store(RedisStore::open(url).unwrap())
}

#[tokio::test]
async fn replicas_must_acknowledge_a_grant() {
    let server = RedisServer::start();
    let locks = opened(&format!("{}?replicas=1&response_timeout=4s&connect_timeout=8s", server.url()));
    assert_eq!(fault(&locks.build().unwrap()).await, StoreErrorKind::NotReplicated);
}

#[tokio::test]
async fn failover_delay_holds_back_grants_and_limits_the_ttl() {
    let server = RedisServer::start();
    let url = format!("{}?failover_delay=10m&response_timeout=20s&connect_timeout=20s", server.url());
    let (locks, too_long) = (opened(&url).build().unwrap(), Duration::from_secs(601));
    let error = locks.lock("order").acquire().await.unwrap_err();
    assert!(error.to_string().contains("(failover_delay)"), "{error}");

    let error = locks.lock("order").ttl(too_long).acquire().await.unwrap_err();
    assert!(matches!(error, LockError::InvalidDuration { .. }), "{error}");
    let error = opened(&url).ttl(too_long).build().unwrap_err();
    assert!(error.to_string().contains("exceeds the failover_delay"), "{error}");
}

#[tokio::test]
async fn the_credentials_can_be_parameters() {
    let server = RedisServer::start();
    server.command::<()>(&["CONFIG", "SET", "requirepass", "secret"]).await;
    works(
        &opened(&format!("{}?pass=secret&response_timeout=20s&connect_timeout=20s", server.url()))
            .build()
            .unwrap(),
    )
    .await;
}

/// Otherwise the processes of a rolling deployment would not exclude each other.
#[tokio::test]
async fn parameters_do_not_move_the_locks() {
    let server = RedisServer::start();
    let url = format!("{}?db=2&colour=red&response_timeout=20s&connect_timeout=20s", server.url());
    let _guard = opened(&url).build().unwrap().lock("order").acquire().await.unwrap();
    assert!(server.has("lock:order").await);
}

#[test]
fn a_parameter_that_does_not_apply_cannot_swallow_the_database() {
    for query in ["socket_timeout=5/2", "restart_delay=5s/2", "db=0/2", "socket_timeout=5,redis://other"] {
        let error = RedisStore::open(&format!("redis://h?{query}")).err().expect(query).to_string();
        assert!(error.contains("database number before the `?`"), "{query}: {error}");
    }
    for query in ["client_name=web/2", "ssl_ca_certs=2026/ca.pem", "owner=1/2"] {
        assert!(RedisStore::open(&format!("redis://h?{query}")).is_ok(), "{query}");
    }
}

#[test]
fn invalid_settings_are_an_error() {
    let server = RedisServer::start();
    let url = |query: &str| format!("{}?{query}", server.url());
    for query in ["response_timeout=0", "connect_timeout=soon", "fence_lifetime=1s"] {
        assert!(RedisStore::open(&url(query)).is_err(), "{query}");
        assert!(ClusterStore::open([&*url(query)]).is_err(), "{query}");
    }
    assert!(RedisStore::open(&url("replicas=two")).is_err());

    let (plain, patient) = (url(""), url("response_timeout=9s"));
    assert!(ClusterStore::open([&*patient, &*patient, &*plain]).is_ok());
    assert!(ClusterStore::open([&*plain, &*patient]).is_err());
}

#[test]
fn a_socket_url_keeps_its_redis_rs_parameters() {
    for scheme in ["unix", "redis+unix", "valkey+unix"] {
        let url = format!("{scheme}://{}/unused.sock?db=2&user=app&pass=secret", env!("CARGO_TARGET_TMPDIR"));
        assert!(RedisStore::open(&url).is_ok(), "{scheme}");
        assert!(RedisStore::open(&format!("{url}&replicas=two")).is_err(), "{scheme}");
    }
}
