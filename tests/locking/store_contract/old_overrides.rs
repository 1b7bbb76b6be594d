//! A store that was written before `Capabilities` existed keeps working, also inside a wrapper.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use distlock::{Acquired, Capabilities, Holder, Key, LockError, LockManager, OwnerToken, Store, StoreFuture};
use distlock_store_tests::{contract, hand_over, heal, holders, once, permits, quorum_node};
use test_support::eventually;

use super::{
    TTL,
    frozen_store::{Flag, FrozenStore, flags_of},
};

/// A wrapper that reports its capabilities as the `Store` documentation recommends.
struct Wrapper(FrozenStore);

impl Store for Wrapper {
    fn acquire(&self, key: &Key, owner: &OwnerToken, ttl: Duration, fenced: bool) -> StoreFuture<Acquired> {
        self.0.acquire(key, owner, ttl, fenced)
    }

    fn renew(&self, key: &Key, owner: &OwnerToken, ttl: Duration) -> StoreFuture<bool> {
        self.0.renew(key, owner, ttl)
    }

    fn release(&self, key: &Key, owner: &OwnerToken) -> StoreFuture<bool> {
        self.0.release(key, owner)
    }

    fn inspect(&self, key: &Key) -> StoreFuture<Option<Holder>> {
        self.0.inspect(key)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::of(&self.0)
    }
}

fn manager(store: impl Store) -> LockManager {
    LockManager::builder().store(store).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_old_store_keeps_the_contract() {
    let store = FrozenStore::with(Some(Flag::Permits));
    contract(&store).await;
    quorum_node(&store).await;
    heal(&store).await;
    holders(&store).await;
    once(&store).await;
    permits(&store).await;
    hand_over(&store, &store.clone()).await;
}

#[test]
fn each_old_override_sets_its_own_capability_also_through_a_wrapper() {
    for flag in [Flag::Permits, Flag::AnyRuntime, Flag::Ordered, Flag::ReuseOwner, Flag::ClockFences] {
        let mut expected = Capabilities::default();
        match flag {
            Flag::Permits => expected.permits = true,
            Flag::AnyRuntime => expected.any_runtime = true,
            Flag::Ordered => expected.ordered = true,
            Flag::ReuseOwner => expected.reuse_owner = true,
            Flag::ClockFences => expected.clock_fences = true,
        }
        let old = || FrozenStore::with(Some(flag));
        let stores: [&dyn Store; 4] = [&old(), &Arc::new(old()), &Box::new(old()), &Wrapper(old())];
        for store in stores {
            assert_eq!(Capabilities::of(store), expected);
            assert_eq!(flags_of(store), [flag]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn newer_features_fall_back_to_the_old_methods() {
    let store = FrozenStore::default();
    let locks = manager(store.clone());
    locks.lock("job").once(TTL).acquire().await.unwrap().release().await.unwrap();
    assert!(locks.list_held("").next().await.is_none());
    assert!(locks.forget("job").await.unwrap());
    locks.lock("job").at_least(TTL).run(async {}).await.unwrap();
    locks.diagnose().await;
    for method in ["done", "mark_done", "list", "break_lock", "keep_taken", "diagnose"] {
        assert!(store.first_caller(method).is_some(), "`{method}` was not called");
    }
}

#[tokio::test(start_paused = true)]
async fn grants_permits_enables_semaphores() {
    for flag in [None, Some(Flag::Permits)] {
        for locks in [manager(FrozenStore::with(flag)), manager(Wrapper(FrozenStore::with(flag)))] {
            let result = locks.lock("provider").permits(2).run(async {}).await;
            assert!(
                matches!((flag, &result), (Some(_), Ok(())) | (None, Err(LockError::Config { .. }))),
                "{flag:?}: {result:?}"
            );
        }
    }
}

#[tokio::test]
async fn works_on_any_runtime_moves_renewals_to_the_background_thread() {
    let ttl = Duration::from_secs(3);
    let (local, portable) = (FrozenStore::default(), FrozenStore::with(Some(Flag::AnyRuntime)));
    let _guard = manager(local.clone()).lock("a").ttl(ttl * 2).acquire().await.unwrap();
    let _other = manager(portable.clone()).lock("a").ttl(ttl).acquire().await.unwrap();

    // This blocks the test's runtime, so only another thread can renew.
    let end = Instant::now() + TTL;
    while portable.first_caller("renew").is_none() {
        assert!(Instant::now() < end, "the lease was not renewed");
        thread::sleep(Duration::from_millis(10));
    }
    eventually(TTL, async || local.first_caller("renew").is_some()).await;
    assert_eq!(local.first_caller("renew"), Some(thread::current().id()));
}

#[tokio::test(start_paused = true)]
async fn releases_failed_acquires_decides_whether_a_waiter_keeps_its_owner_token() {
    for flag in [None, Some(Flag::ReuseOwner)] {
        let store = FrozenStore::with(flag);
        store.time_out_once();
        manager(store.clone()).lock("a").wait(TTL).run(async {}).await.unwrap();
        let [first, retry] = store.waiters()[..] else { panic!("expected one retry") };
        assert_eq!(first == retry, flag.is_some(), "{flag:?}");
    }
}

#[tokio::test]
async fn draws_fences_at_its_clock_enables_drift_measurement() {
    for flag in [None, Some(Flag::ClockFences)] {
        let locks = manager(FrozenStore::with(flag));
        locks.lock("a").fenced().run(async {}).await.unwrap();
        let guard = locks.lock("a").fenced().acquire().await.unwrap();
        assert_eq!(guard.health().drift.is_some(), flag.is_some(), "{flag:?}");
    }
}
