//! A lease is renewed for as long as its body runs, and no longer.

use std::time::Duration;

use distlock::{LockError, LockManager, LostReason, StoreErrorKind};
use test_support::{Proxy, RedisServer, eventually, in_time};
use tokio::time::Instant;

use super::{A_DAY, SOON, lost};
use crate::long_timeouts;
use crate::staged_store::{Fate, Request, StagedStore};

/// Returns how often the server has renewed a lease.
async fn renewals(server: &RedisServer) -> u64 {
    server.calls(&["pexpire"]).await
}

/// Waits until the server has renewed leases some more times.
async fn renewed(server: &RedisServer, times: u64) {
    let before = renewals(server).await;
    eventually(SOON * 2, async || renewals(server).await >= before + times).await;
}

#[tokio::test]
async fn a_body_keeps_its_lock_for_many_ttls() {
    let server = RedisServer::start();
    let (locks, rival) = (
        long_timeouts::connect(server.url()).await.unwrap(),
        long_timeouts::connect(server.url()).await.unwrap(),
    );
    let held = locks.lock("job").ttl(Duration::from_secs(1)).run(async {
        // A third of the ttl is between two of them.
        for _ in 0..8 {
            renewed(&server, 1).await;
            assert!(rival.lock("job").acquire_or_none().await.unwrap().is_none(), "a second holder");
        }
    });
    held.await.unwrap();
    assert!(rival.lock("job").acquire_or_none().await.unwrap().is_some());
}

#[tokio::test]
async fn a_server_that_hangs_for_less_than_the_validity_does_not_end_the_body() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let ttl = Duration::from_secs(3);
    let body = locks.lock("job").ttl(ttl).run(async {
        renewed(&server, 1).await;
        server.pause();
        tokio::time::sleep(ttl / 2).await;
        server.resume();
        renewed(&server, 2).await;
    });
    body.await.unwrap();
}

#[tokio::test]
async fn a_renewal_answered_after_the_lease_does_not_revive_it() {
    let server = RedisServer::start();
    let proxy = Proxy::to(server.port()).await;
    // The response is held back for the last second of the lease, which would race with the default timeout.
    let locks = long_timeouts::connect(proxy.url()).await.unwrap();
    let ttl = Duration::from_secs(2);
    let guard = locks.lock("job").ttl(ttl).renew(false).acquire().await.unwrap();
    // Loads the script into the server.
    guard.renew().await.unwrap();
    // If the renewal below counted, the lease would be valid for half a ttl more.
    tokio::time::sleep(ttl / 2).await;
    let before = renewals(&server).await;
    proxy.let_replies_flow(false);
    let answer = async {
        eventually(SOON, || async { renewals(&server).await > before }).await;
        assert!(guard.is_held());
        assert_eq!(in_time(SOON, guard.lost()).await, LostReason::Expired);
        proxy.let_replies_flow(true);
    };
    let (renewed, ()) = tokio::join!(guard.renew(), answer);
    assert!(matches!(renewed, Err(LockError::Lost { .. })), "{renewed:?}");
    assert!(!guard.is_held());
    drop(guard);
    eventually(SOON, || async { !server.has("lock:job").await }).await;
}

#[tokio::test]
async fn a_released_lease_is_not_renewed() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let ttl = Duration::from_secs(1);
    let released = locks.lock("job").ttl(ttl).acquire().await.unwrap();
    let dropped = locks.lock("other").ttl(ttl).acquire().await.unwrap();
    renewed(&server, 4).await;
    released.release().await.unwrap();
    drop(dropped);
    eventually(SOON, || async { server.keys().await.is_empty() }).await;
    let before = renewals(&server).await;
    tokio::time::sleep(ttl).await;
    assert_eq!(renewals(&server).await, before);
    assert_eq!(server.keys().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_lease_without_renewal_ends_with_its_validity() {
    let locks = LockManager::in_memory();
    let start = Instant::now();
    let body = locks.lock("job").ttl(Duration::from_secs(10)).renew(false).run(std::future::pending());
    assert_eq!(lost(A_DAY, body).await, LostReason::Expired);
    // The validity is ttl - ttl/100 - 2 ms.
    assert_eq!(start.elapsed(), Duration::from_millis(9_898));
}

#[tokio::test(start_paused = true)]
async fn failed_renewals_are_repeated_until_the_validity_ends() {
    for fate in [Fate::Hangs, Fate::FailsAtOnce(StoreErrorKind::Unavailable)] {
        let store = StagedStore::polling();
        store.always(Request::Renew, fate);
        let locks = store.manager();
        let start = Instant::now();
        let body = locks.lock("job").ttl(Duration::from_secs(10)).run(std::future::pending());
        assert_eq!(lost(A_DAY, body).await, LostReason::Expired);
        assert_eq!(start.elapsed(), Duration::from_millis(9_898));
        let asked_in_time = store.sent(Request::Renew).len();
        assert!((2..50).contains(&asked_in_time), "{asked_in_time} renewals");
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(store.sent(Request::Renew).len(), asked_in_time, "a lost lease is not renewed");
    }
}

#[tokio::test(start_paused = true)]
async fn a_manual_renewal_starts_the_ttl_anew() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("job").ttl(Duration::from_secs(10)).renew(false).acquire().await.unwrap();
    tokio::time::sleep(Duration::from_secs(9)).await;
    guard.renew().await.unwrap();
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert!(guard.is_held());
    assert_eq!(in_time(A_DAY, guard.lost()).await, LostReason::Expired);
    assert!(matches!(guard.renew().await, Err(LockError::Lost { .. })), "a lost lease stays lost");
    assert!(!guard.is_held());
    assert!(matches!(guard.release().await, Err(LockError::Lost { reason: LostReason::Expired, .. })));
}

#[tokio::test(start_paused = true)]
async fn renewals_of_leases_acquired_in_one_instant_are_spread() {
    const LEASES: usize = 1000;
    const BINS: usize = 10;
    let store = StagedStore::polling();
    let locks = store.manager();
    let (ttl, start) = (Duration::from_secs(30), Instant::now());
    let mut guards = Vec::new();
    for number in 0..LEASES {
        guards.push(locks.lock(number.to_string()).ttl(ttl).acquire().await.unwrap());
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    for third in 1..=3_u32 {
        tokio::time::sleep_until(start + ttl / 3 * third + Duration::from_millis(5)).await;
        let mut sent = store.take_sent();
        sent.retain(|sent| sent.request == Request::Renew);
        assert_eq!(sent.len(), LEASES, "each lease once in third {third} of its ttl");
        let mut bins = [0; BINS + 1];
        for renewal in sent {
            let since = (renewal.at - start).saturating_sub(ttl / 3 * (third - 1)).as_millis();
            bins[usize::try_from(since).unwrap() * BINS / 10_000] += 1;
        }
        assert!(bins.iter().all(|bin| *bin <= 2 * LEASES / BINS), "in third {third}: {bins:?}");
    }
}

/// A server that is far away answers each renewal late.
#[tokio::test(start_paused = true)]
async fn renewals_do_not_wait_for_each_others_answers() {
    let store = StagedStore::polling();
    store.always(Request::Renew, Fate::SlowReply(Duration::from_millis(100)));
    let locks = store.manager();
    let (ttl, mut guards) = (Duration::from_secs(3), Vec::new());
    for number in 0..100 {
        guards.push(locks.lock(number.to_string()).ttl(ttl).acquire().await.unwrap());
    }
    tokio::time::sleep(ttl * 3).await;
    assert_eq!(guards.iter().filter(|guard| !guard.is_held()).count(), 0, "locks were lost");
}

/// People do block: a document, an archive, a synchronous client.
///
/// Renewals do not depend on the function being polled. So a function that is no longer polled also keeps its
/// key, unless it has `max_hold`.
#[tokio::test]
async fn a_task_that_blocks_the_runtime_loses_no_lock() {
    let server = RedisServer::start();
    let (locks, ttl) = (long_timeouts::connect(server.url()).await.unwrap(), Duration::from_secs(1));
    let held = locks.lock("job").ttl(ttl).acquire().await.unwrap();
    std::thread::sleep(ttl * 3);
    held.release().await.unwrap();
    assert!(renewals(&server).await >= 3);
}

#[tokio::test(start_paused = true)]
async fn a_manual_renewal_of_a_lost_lease_does_not_keep_the_key() {
    let (locks, ttl) = (LockManager::in_memory(), Duration::from_secs(30));
    let guard = locks.lock("job").ttl(ttl).max_hold(ttl / 30).acquire().await.unwrap();
    tokio::time::sleep(ttl / 2).await;
    assert_eq!(lost(SOON, guard.renew()).await, LostReason::MaxHold);
    tokio::time::sleep(ttl * 3 / 4).await;
    assert_eq!(locks.inspect("job").await.unwrap(), None);
}
