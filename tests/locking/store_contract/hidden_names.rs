//! Names that the documentation hides still compile without a warning, and mean the same as before.
#![deny(warnings)]

use std::{any::TypeId, ops::ControlFlow, time::Duration};

use distlock::{LockManager, diagnosis, store};
use test_support::RedisServer;

macro_rules! assert_same_at_root {
    ($module:ident: $($name:ident $(<$argument:ty>)?),+) => {$(
        assert_eq!(TypeId::of::<distlock::$name$(<$argument>)?>(), TypeId::of::<$module::$name$(<$argument>)?>());
    )+};
}

#[test]
fn the_names_of_store_and_diagnosis_are_also_at_the_crate_root() {
    assert_same_at_root!(store: Acquired, Capabilities, DiagnosisFuture, Done, Enqueue, HandOver, Hint, HintFuture);
    assert_same_at_root!(store: HolderPages, Key, Moment, NextWaiter, OwnerToken, PageFuture<u8>, StoreFuture<u8>);
    assert_same_at_root!(store: MemoryStore, QuorumStore, RedisStore);
    assert_same_at_root!(store: ClusterStore);
    assert_same_at_root!(store: PostgresStore);
    assert_eq!(TypeId::of::<dyn distlock::Store>(), TypeId::of::<dyn store::Store>());
    assert_same_at_root!(diagnosis: Check, CheckState, CheckSubject, ClockDifference, Diagnosis, Right);
    assert_same_at_root!(diagnosis: ServerDiagnosis);
}

#[tokio::test]
async fn the_hidden_constructors_and_lead_take_locks() {
    let server = RedisServer::start();
    let client = redis::Client::open(server.url()).unwrap();
    let config = redis::AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    let connection = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    let quorum = LockManager::quorum([distlock::MemoryStore::new()]).unwrap();
    for locks in [LockManager::from_connection(connection), quorum] {
        let term = locks.lock("leader").lead(|lease| async move { ControlFlow::Break(lease.is_held()) });
        assert!(term.await.unwrap());
    }
}

#[tokio::test]
async fn the_hidden_methods_of_a_store_can_be_called() {
    use distlock::Store;

    let (store, key) = (distlock::MemoryStore::new(), distlock::Key::new("lock", "order").unwrap());
    let (owner, ttl) = (distlock::OwnerToken::random(), Duration::from_secs(600));
    store.acquire(&key, &owner, ttl, false).await.unwrap();
    assert!(!store.confirms_before_use());
    assert!(store.confirm_hand_over(&key, &owner, ttl).await.unwrap());
}

#[test]
fn code_can_be_generic_over_the_parameter_of_redis_store() {
    fn accept<C>(_: &distlock::RedisStore<C>) {}

    accept(&distlock::RedisStore::open(&RedisServer::start().url()).unwrap());
}

#[test]
fn max_permits_is_the_default_limit_of_a_custom_store() {
    assert_eq!(distlock::MAX_PERMITS, store::Capabilities::default().max_permits);
}
