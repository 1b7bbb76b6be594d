//! Waiters wake up when `at_least` ends, not at their next poll.
//!
//! A queued waiter polls after 1.02 s at the earliest. Each `wait` here ends before that.

use std::time::Duration;

use distlock::LockManager;
use test_support::RedisServer;

use super::{SOON, gets, manager, queue_has, wait_for};

const AT_LEAST: Duration = Duration::from_millis(300);
const WAIT: Duration = Duration::from_secs(1);

#[tokio::test]
async fn a_waiter_of_another_process_gets_the_key_or_permit_when_at_least_ends() {
    for (permits, arrives_first) in [(1, true), (1, false), (3, true), (3, false)] {
        let server = RedisServer::start();
        let (holder, waiting) = (manager(server.url()).await, manager(server.url()).await);
        let lock = |locks: &LockManager| locks.lock("k").permits(permits);
        let mut others = Vec::new();
        for _ in 1..permits {
            others.push(lock(&holder).acquire().await.unwrap());
        }
        let held = lock(&holder).at_least(AT_LEAST).acquire().await.unwrap();
        let waiter = tokio::spawn(lock(&waiting).wait(WAIT).acquire());
        if arrives_first {
            queue_has(&server, 1).await;
        }
        held.release().await.unwrap();
        let guard = gets(waiter).await.unwrap_or_else(|error| panic!("{permits}, {arrives_first}: {error}"));
        assert_eq!(guard.permit(), permits - 1);
    }
}

/// The second waiter sends nothing while its own runtime holds the key, because it expects a hand-over.
#[tokio::test]
async fn a_waiter_of_the_holder_s_runtime_gets_the_key_when_at_least_ends() {
    let server = RedisServer::start();
    let (locks, rival) = (manager(server.url()).await, manager(server.url()).await);
    let held = rival.lock("k").acquire().await.unwrap();
    let first = wait_for(locks.lock("k").at_least(AT_LEAST));
    queue_has(&server, 1).await;
    let second = tokio::spawn(locks.lock("k").wait(WAIT).acquire());
    held.release().await.unwrap();
    test_support::in_time(SOON, first).await.unwrap().release().await.unwrap();
    assert!(gets(second).await.unwrap().is_held());
}
