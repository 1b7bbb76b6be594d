//! On Redis, the permits from 64 upwards are in a sorted set, and a call reads as few permits as it can.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use distlock::{
    LockError, LockGuard, LockManager, LockRequest, StoreErrorKind,
    diagnosis::{CheckState, CheckSubject},
    store::{Acquired, Key, OwnerToken, Store},
};
use futures_util::future::{join, join_all};
use test_support::{Proxy, RedisServer, eventually};
use tokio::time::sleep;

use super::{SECOND, SOON, gets, queue_has, wait_for};
use crate::long_timeouts;

/// A TTL so long that no renewal adds to the count of commands.
const NO_RENEWALS: Duration = Duration::from_secs(600);

async fn manager(url: String) -> LockManager {
    long_timeouts::builder().url(&url).ttl(NO_RENEWALS).connect().await.unwrap()
}

fn semaphore(locks: &LockManager, permits: usize) -> LockRequest {
    locks.lock("k").permits(permits)
}

/// Takes `count` permits, and returns them ordered by number.
async fn take(locks: &LockManager, count: usize, permits: usize) -> Vec<LockGuard> {
    let guards = join_all((0..count).map(|_| semaphore(locks, permits).acquire())).await;
    let mut guards: Vec<_> = guards.into_iter().map(Result::unwrap).collect();
    guards.sort_unstable_by_key(LockGuard::permit);
    guards
}

/// Returns how many commands the server has run that can touch a permit.
async fn permit_commands(server: &RedisServer) -> u64 {
    server.calls(&["get", "set", "del", "zadd", "zrem", "zrange", "zscore", "zcard", "zcount"]).await
}

#[tokio::test]
async fn a_call_reads_few_permits_unless_the_semaphore_is_nearly_full() {
    for (permits, holders, most_commands) in [(64, 0, 4), (64, 32, 7), (10_000, 0, 7), (10_000, 300, 12)] {
        let server = RedisServer::start();
        let locks = manager(server.url()).await;
        let _held = take(&locks, holders, permits).await;
        let cycle = async || semaphore(&locks, permits).wait(SOON).run(async {}).await.unwrap();
        cycle().await;
        let before = permit_commands(&server).await;
        for _ in 0..100 {
            cycle().await;
        }
        // A busy key is read in full once in a while.
        let per_cycle = (permit_commands(&server).await - before) / 100;
        assert!((2..=most_commands).contains(&per_cycle), "{holders} of {permits}: {per_cycle} commands");
    }
}

#[tokio::test]
async fn a_burst_of_refusals_does_not_read_all_keys_for_each() {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    let _held = take(&locks, 70, 70).await;
    // The marker lasts for 10 ms, which a busy host can miss. So the test keeps it.
    let [.., marker] = distlock_core::__private::names_on_server(&Key::new("lock", "k").unwrap());
    server.command::<()>(&["SET", str::from_utf8(&marker).unwrap(), "1", "PX", "600000"]).await;
    let before = server.calls(&["get"]).await;
    for _ in 0..10 {
        let refused = semaphore(&locks, 70).acquire().await;
        assert!(matches!(&refused, Err(LockError::Busy { holder: Some(_), .. })), "{refused:?}");
    }
    assert_eq!(server.calls(&["get"]).await - before, 20);
}

#[tokio::test]
async fn a_released_permit_is_granted_right_after_a_refusal() {
    let server = RedisServer::start();
    let (locks, other) = (manager(server.url()).await, manager(server.url()).await);
    let mut held = take(&locks, 70, 70).await;
    for permit in [0, 5, 63, 64, 69] {
        assert!(semaphore(&other, 70).acquire_or_none().await.unwrap().is_none());
        held.remove(permit).release().await.unwrap();
        held.insert(permit, semaphore(&other, 70).acquire().await.unwrap());
        assert_eq!(held[permit].permit(), permit);
    }
}

#[tokio::test]
async fn a_permit_is_handed_to_the_first_waiter_whose_limit_includes_it() {
    let server = RedisServer::start();
    let [holder, small, medium, large] = [(); 4].map(|()| manager(server.url()));
    let (holder, small, medium, large) = tokio::join!(holder, small, medium, large);
    let mut held = take(&holder, 70, 70).await;
    let mut waiters = Vec::new();
    for (locks, limit) in [(&small, 5), (&medium, 66), (&large, 70)] {
        waiters.push(wait_for(semaphore(locks, limit)));
        queue_has(&server, waiters.len()).await;
    }
    let mut granted = Vec::new();
    for permit in [69, 30, 4] {
        let messages = server.calls(&["publish"]).await;
        held.remove(permit).release().await.unwrap();
        granted.push(gets(waiters.pop().unwrap()).await);
        assert_eq!(granted.last().unwrap().permit(), permit);
        assert_eq!(server.calls(&["publish"]).await, messages + 1);
    }
    for guard in granted {
        guard.renew().await.unwrap();
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn an_expired_permit_in_the_set_is_not_renewed_and_goes_to_a_waiter() {
    let server = RedisServer::start();
    let (locks, store) = (manager(server.url()).await, long_timeouts::open(&server.url()).unwrap());
    let _held = take(&locks, 65, 65).await;
    let (key, owner) = (Key::new("lock", "k").unwrap().with_permits(66), OwnerToken::random());
    let granted = store.acquire(&key, &owner, Duration::from_millis(50), false).await.unwrap();
    assert_eq!(granted, Acquired::granted_permit(65));
    let key = key.at_permit(65);
    eventually(SOON, async || store.inspect(&key).await.unwrap().is_none()).await;
    assert_eq!(locks.inspect_all("k").await.unwrap().len(), 65);
    assert!(!store.renew(&key, &owner, SECOND).await.unwrap());

    let _expiring = semaphore(&locks, 66).ttl(SECOND).renew(false).acquire().await.unwrap();
    assert_eq!(gets(wait_for(semaphore(&locks, 66))).await.permit(), 65);
}

#[tokio::test]
async fn a_request_that_is_sent_again_takes_no_second_permit() {
    for permits in [64, 100] {
        let server = RedisServer::start();
        let proxy = Proxy::to(server.port()).await;
        let (locks, observer) = (manager(proxy.url()).await, manager(server.url()).await);
        let mut held = take(&locks, 10, permits).await;
        // This loads the scripts, and leaves a permit that the next request finds in its first round trip.
        semaphore(&locks, permits).run(async {}).await.unwrap();
        let count = async || observer.inspect_all("k").await.unwrap().len();
        proxy.let_replies_flow(false);
        let call = tokio::spawn(semaphore(&locks, permits).wait(SOON).acquire());
        eventually(SOON, async || count().await == held.len() + 1).await;
        // The repeated request now finds permit 0 free.
        let first = observer.inspect("k").await.unwrap().unwrap();
        assert!(observer.break_lock(&first).await.unwrap());
        let _broken = held.remove(0);
        proxy.cut();
        proxy.let_replies_flow(true);
        let _guard = gets(call).await.unwrap();
        assert_eq!(count().await, held.len() + 1, "{permits} permits");
    }
}

/// The set has fewer free permits than the waiters need, but the keys have enough.
#[tokio::test]
async fn a_call_without_wait_counts_the_free_keys_too() {
    for (waiting, is_granted) in [(40, true), (69, true), (70, false)] {
        let server = RedisServer::start();
        let locks = manager(server.url()).await;
        let waiters = join_all((0..waiting).map(|_| semaphore(&locks, 70).wait(SOON * 4).acquire()));
        let (waiters, newcomer) = join(waiters, semaphore(&locks, 70).acquire_or_none()).await;
        let permits: BTreeSet<_> = waiters.iter().map(|guard| guard.as_ref().unwrap().permit()).collect();
        assert_eq!((permits.len(), newcomer.unwrap().is_some()), (waiting, is_granted));
    }
}

#[tokio::test]
async fn the_time_that_a_holder_in_the_set_has_waited_is_not_reported_as_held() {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    let mut held = take(&locks, 65, 65).await;
    let waiter = wait_for(semaphore(&locks, 65));
    queue_has(&server, 1).await;
    let queued = SystemTime::now();
    sleep(SECOND * 2).await;
    held.pop().unwrap().release().await.unwrap();
    let guard = gets(waiter).await;
    let holder = locks.inspect_all("k").await.unwrap().pop().unwrap();
    assert!(holder.permit == 64 && holder.since > Some(queued + SECOND / 2), "{holder:?}");
    guard.renew().await.unwrap();
    assert!(locks.break_lock(&holder).await.unwrap());
    assert!(guard.renew().await.is_err());
}

#[tokio::test]
async fn a_permit_in_the_set_is_renewed_and_released_when_memory_is_full() {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    let guard = take(&locks, 2, 100).await.pop().unwrap();
    assert_eq!(guard.permit(), 64);
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await;
    guard.renew().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_replica_does_not_report_a_permit_in_the_set_as_lost() {
    let server = RedisServer::start();
    let (key, owner) = (Key::new("lock", "k").unwrap().at_permit(64), OwnerToken::random());
    let stores = [(); 2].map(|()| long_timeouts::open(&server.url()).unwrap());
    for store in &stores {
        assert!(!store.renew(&key, &owner, SECOND).await.unwrap());
    }
    server.demote().await;
    for reply in [stores[0].renew(&key, &owner, SECOND), stores[1].release(&key, &owner)] {
        assert_eq!(reply.await.unwrap_err().kind(), StoreErrorKind::ReadOnly);
    }
}

#[tokio::test]
async fn a_large_semaphore_works_without_pub_sub() {
    let server = RedisServer::start();
    server.command::<()>(&["ACL", "SETUSER", "default", "resetchannels"]).await;
    let locks = manager(server.url()).await;
    let mut held = take(&locks, 66, 66).await;
    for permit in [65, 3] {
        assert!(semaphore(&locks, 66).acquire_or_none().await.unwrap().is_none());
        held.remove(permit).release().await.unwrap();
        held.push(semaphore(&locks, 66).acquire().await.unwrap());
    }
    let waiter = wait_for(semaphore(&locks, 66));
    held.remove(63).release().await.unwrap();
    assert_eq!(gets(waiter).await.permit(), 64);
}

#[tokio::test]
async fn a_missing_permission_is_named_and_only_affects_large_semaphores() {
    for command in ["zscore", "zcount"] {
        let server = RedisServer::start();
        server.command::<()>(&["ACL", "SETUSER", "default", &format!("-{command}")]).await;
        let (locks, rule) = (manager(server.url()).await, format!("`+{command}`"));
        for wait in [Duration::ZERO, SOON] {
            let error = semaphore(&locks, 65).wait(wait).acquire().await.unwrap_err();
            assert!(error.to_string().contains(&rule), "{error}");
        }
        let checks = locks.diagnose().await.servers.remove(0).checks;
        let check = checks.iter().find(|check| check.subject == CheckSubject::LargeSemaphores).unwrap();
        assert!(check.finding.contains(&rule) && check.state == CheckState::Ok, "{check:?}");

        queue_has(&server, 0).await;
        let mut held = take(&locks, 64, 64).await;
        let waiter = wait_for(semaphore(&locks, 64));
        queue_has(&server, 1).await;
        held.remove(7).release().await.unwrap();
        assert_eq!(gets(waiter).await.permit(), 7);
    }
}

#[tokio::test]
async fn no_permit_is_granted_that_the_acl_would_not_let_its_holder_release() {
    let server = RedisServer::start();
    server.command::<()>(&["ACL", "SETUSER", "default", "-zrem"]).await;
    let locks = manager(server.url()).await;
    let first = semaphore(&locks, 100).acquire().await.unwrap();
    let error = semaphore(&locks, 100).acquire().await.unwrap_err();
    assert!(error.to_string().contains("`+zrem`"), "{error}");
    first.release().await.unwrap();
    let checks = locks.diagnose().await.servers.remove(0).checks;
    let check = checks.iter().find(|check| check.subject == CheckSubject::LargeSemaphores).unwrap();
    assert!(check.finding.contains("`+zrem`"), "{check:?}");
}

#[tokio::test]
async fn holders_above_a_lowered_limit_do_not_hide_the_free_permits_below_it() {
    let server = RedisServer::start();
    let (locks, store) = (manager(server.url()).await, long_timeouts::open(&server.url()).unwrap());
    let mut held = take(&locks, 100, 200).await;
    for guard in held.extract_if(.., |guard| (64..80).contains(&guard.permit())) {
        guard.release().await.unwrap();
    }
    let key = Key::new("lock", "k").unwrap().with_permits(80);
    let granted = store.acquire(&key, &OwnerToken::random(), NO_RENEWALS, false).await.unwrap();
    assert!(matches!(granted, Acquired::Granted { permit: 64, free_permits: Some(15), .. }), "{granted:?}");
}

#[tokio::test]
async fn a_lone_holder_with_long_leases_returns_to_the_permit_that_inspect_shows() {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    let held = take(&locks, 3, 10).await;
    sleep(SECOND * 3 / 2).await;
    for guard in held {
        guard.release().await.unwrap();
    }
    let _alone = semaphore(&locks, 10).acquire().await.unwrap();
    assert!(locks.inspect("k").await.unwrap().is_some());
}

/// Later versions must read what this one has stored.
#[tokio::test]
async fn the_stored_format_of_the_set_is_frozen() {
    const SET: &str = "lock:{k}\u{1f}l";
    const OWNER: &str = "018f3a52-0000-8000-8000-00000000000a web-1:7";
    let server = RedisServer::start();
    let (seconds, _): (u64, u64) = server.command(&["TIME"]).await;
    let (ends, padding) = (format!("{}000000", seconds + 600), "-".repeat(65));
    // Permit 64 is free. Permit 65 is held by an owner that had waited for 2^20 ms.
    let members = ["0", &padding, "-64", "64", &ends, "65", "65.0000152587890625", OWNER];
    server.command::<()>(&[&["ZADD", SET], &members[..]].concat()).await;
    server.command::<()>(&["PEXPIRE", SET, "601000"]).await;

    let locks = manager(server.url()).await;
    let holders = locks.inspect_all("{k}").await.unwrap();
    let since = SystemTime::UNIX_EPOCH + Duration::from_millis(0x018f_3a52_0000 + (1 << 20));
    let seen: Vec<_> = holders.iter().map(|one| (one.permit, one.label.as_deref(), one.since)).collect();
    assert_eq!(seen, [(65, Some("web-1:7"), Some(since))]);

    let mut guards = Vec::new();
    for _ in 0..3 {
        guards.push(locks.lock("{k}").permits(100).acquire().await.unwrap());
    }
    assert_eq!(guards.iter().map(LockGuard::permit).collect::<Vec<_>>(), [0, 64, 66]);
    guards.pop().unwrap().release().await.unwrap();
    let stored: Vec<(String, String)> = server.command(&["ZRANGE", SET, "0", "2", "WITHSCORES"]).await;
    assert_eq!(stored[..2], [("66".to_owned(), "-66".to_owned()), (padding, "0".to_owned())]);
    assert_eq!(stored[2].1, "64");
    assert!(server.command::<i64>(&["PTTL", SET]).await > 0);
}
