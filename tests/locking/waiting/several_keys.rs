//! Calls for several keys wait without blocking each other.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use distlock::{LockError, LockManager, StoreErrorKind, distributed_lock};
use fastrand::Rng;
use test_support::{RedisServer, eventually, in_time};
use tokio::{
    task::{JoinSet, yield_now},
    time::{Instant, sleep, timeout},
};

use super::{SECOND, SOON, manager};
use crate::staged_store::{Fate, Request, StagedStore};

type Accounts = Arc<[AtomicI64; 4]>;

#[distributed_lock(keys = ["account:{from}", "account:{to}"], wait = "60s", locks = locks)]
async fn transfer(locks: &LockManager, accounts: &Accounts, from: usize, to: usize) -> Result<(), LockError> {
    // Not atomic: a lost update would show in the sum.
    let balance = accounts[from].load(Ordering::SeqCst);
    yield_now().await;
    accounts[from].store(balance - 1, Ordering::SeqCst);
    let balance = accounts[to].load(Ordering::SeqCst);
    yield_now().await;
    accounts[to].store(balance + 1, Ordering::SeqCst);
    Ok(())
}

/// Each pair of accounts is locked in both orders at the same time, by tasks of several managers.
#[tokio::test]
async fn transfers_in_both_directions_do_not_block_each_other_and_lose_nothing() {
    let server = RedisServer::start();
    let accounts = Accounts::default();
    let mut tasks = JoinSet::new();
    for _ in 0..3 {
        let locks = manager(server.url()).await;
        for (from, to) in (0..16).map(|pair| (pair / 4, pair % 4)) {
            let (locks, accounts) = (locks.clone(), Arc::clone(&accounts));
            tasks.spawn(async move {
                for _ in 0..3 {
                    transfer(&locks, &accounts, from, to).await.unwrap();
                }
            });
        }
    }
    in_time(SECOND * 60, tasks.join_all()).await;
    // Each account was paid as often as it has paid.
    assert!(accounts.iter().all(|balance| balance.load(Ordering::SeqCst) == 0), "{accounts:?}");
    eventually(SOON, || async { server.keys().await.is_empty() }).await;
}

#[tokio::test]
async fn a_call_that_waits_holds_only_the_keys_below() {
    let server = RedisServer::start();
    let (locks, rival) = (manager(server.url()).await, manager(server.url()).await);
    let held = rival.lock("b").acquire().await.unwrap();
    let waits = tokio::spawn(locks.lock_all(["c", "b", "a"]).wait_forever().acquire());
    eventually(SOON, || async { server.waiters_of("lock:b").await == 1 }).await;
    assert!(rival.lock("a").acquire_or_none().await.unwrap().is_none());
    let above = rival.lock("c").acquire_or_none().await.unwrap().expect("`c` is free");
    held.release().await.unwrap();
    eventually(SOON, || async { server.waiters_of("lock:c").await == 1 }).await;
    above.release().await.unwrap();
    let guard = in_time(SOON, waits).await.unwrap().unwrap();
    assert!(guard.keys().eq(["a", "b", "c"]));
}

#[tokio::test]
async fn a_call_that_loses_a_key_while_it_waits_begins_again_and_keeps_its_deadline() {
    let server = RedisServer::start();
    let (locks, rival) = (manager(server.url()).await, manager(server.url()).await);
    let held = rival.lock("b").acquire().await.unwrap();
    let call = |wait| tokio::spawn(locks.lock_all(["a", "b"]).ttl(SECOND).wait(wait).acquire());
    let (waits, gives_up) = (call(SECOND * 60), call(SECOND * 4));
    eventually(SOON, || async { server.has("lock:a").await }).await;
    let thief = "018bcfe5-7eca-8f38-8411-4d18298f3305 thief";
    server.command::<()>(&["SET", "lock:a", thief, "PX", "60000"]).await;
    let busy = in_time(SECOND * 10, gives_up).await.unwrap();
    assert!(matches!(&busy, Err(LockError::Busy { waited, .. }) if *waited < SECOND * 5), "{busy:?}");
    // The call has given up what it had, or `a` would be free for nobody.
    server.command::<u8>(&["DEL", "lock:a"]).await;
    // The other one has begun again, although `b` is still held.
    eventually(SOON, || async { server.has("lock:a").await }).await;
    held.release().await.unwrap();
    let guard = in_time(SOON, waits).await.unwrap().unwrap();
    assert!(guard.is_held());
    sleep(Duration::from_millis(1)).await;
    assert_eq!(server.command::<Vec<String>>(&["KEYS", "lock:?"]).await.len(), 2);
}

/// The answers of the store come in any order, and some are errors. Some calls are given up.
#[tokio::test(start_paused = true)]
async fn random_lists_exclude_each_other_and_all_come_to_their_end() {
    const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];
    for seed in 0..30 {
        let chance = Arc::new(Mutex::new(Rng::with_seed(seed)));
        let store = StagedStore::polling();
        let random = Arc::clone(&chance);
        store.rule(move |_| Some(Fate::HeldBack(Duration::from_millis(random.lock().unwrap().u64(0..40)))));
        let random = Arc::clone(&chance);
        store.rule(move |sent| {
            let mut random = random.lock().unwrap();
            let fails = random.u8(..) < 8 && sent.request != Request::Renew;
            fails.then(|| {
                Fate::FailsAfter(Duration::from_millis(random.u64(0..40)), StoreErrorKind::Unavailable)
            })
        });
        let locks = store.manager();
        let inside = Arc::new(KEYS.map(|_| AtomicBool::new(false)));
        let mut calls = JoinSet::new();
        for _ in 0..60 {
            let (locks, inside, chance) = (locks.clone(), Arc::clone(&inside), Arc::clone(&chance));
            calls.spawn(async move {
                let draw = |below| chance.lock().unwrap().u64(0..below);
                let list: Vec<_> = (0..=draw(4)).map(|_| usize::try_from(draw(5)).unwrap()).collect();
                let lock = locks.lock_all(list.iter().map(|key| KEYS[*key]));
                let lock = if draw(5) == 0 { lock } else { lock.wait_forever() };
                sleep(Duration::from_millis(draw(300))).await;
                let patience = if draw(5) == 0 { draw(200) } else { 3_600_000 };
                let Ok(Ok(guard)) = timeout(Duration::from_millis(patience), lock.acquire()).await else {
                    return;
                };
                let keys = BTreeSet::from_iter(&list);
                assert!(keys.iter().all(|key| !inside[**key].swap(true, Ordering::SeqCst)), "two holders");
                sleep(Duration::from_millis(draw(50))).await;
                assert!(keys.iter().all(|key| inside[**key].swap(false, Ordering::SeqCst)));
                drop(guard);
            });
        }
        let began = Instant::now();
        in_time(SECOND * 600, calls.join_all()).await;
        assert!(began.elapsed() < SECOND * 60, "seed {seed}: {:?}", began.elapsed());
        sleep(SECOND * 10).await;
        for key in KEYS {
            assert!(locks.lock(key).wait(SECOND).acquire().await.is_ok(), "seed {seed}: `{key}` is held");
        }
    }
}
