//! What an acquisition and a waiter cost the server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use distlock::LockError;
use test_support::{RedisServer, eventually, in_time};
use tokio::{task::JoinSet, time::sleep};

use super::{SECOND, SOON, TIMEOUT, manager, own_questions, queue_has};

#[tokio::test]
async fn a_free_key_costs_no_command_of_hand_overs() {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    let hand_overs = async || server.calls(&["publish", "subscribe", "hello"]).await;
    let before = hand_overs().await;
    for _ in 0..10 {
        locks.lock("k").wait(SOON).acquire().await.unwrap().release().await.unwrap();
    }
    assert_eq!(hand_overs().await, before);
}

const TASKS: u64 = 8;

const EACH: u64 = 40;

/// Lets tasks of one process take the key `EACH` times each. Returns how many scripts that took.
async fn contend(fair: bool) -> u64 {
    let server = RedisServer::start();
    let since = Instant::now();
    let locks = manager(server.url()).await;
    let inside = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        let (locks, inside) = (locks.clone(), Arc::clone(&inside));
        tasks.spawn(async move {
            for _ in 0..EACH {
                let guard = locks.lock("k").fair(fair).wait_forever().acquire().await.unwrap();
                assert!(!inside.swap(true, Ordering::SeqCst), "two holders");
                sleep(Duration::from_millis(1)).await;
                assert!(inside.swap(false, Ordering::SeqCst));
                guard.release().await.unwrap();
            }
        });
    }
    in_time(SECOND * 60, tasks.join_all()).await;
    // A waiter of the same process needs no message, unless its own command is under way.
    let messages = server.calls(&["publish"]).await;
    assert!(messages <= TASKS * EACH / 10, "{messages} messages");
    eventually(SOON, || async { server.keys().await.is_empty() }).await;
    let scripts = server.scripts().await;
    assert!(scripts > 0, "not even the last release was counted");
    scripts.saturating_sub(own_questions(since))
}

#[tokio::test]
async fn a_contended_acquisition_within_a_process_takes_one_command() {
    let scripts = contend(true).await;
    assert!(scripts <= TASKS * EACH * 12 / 10, "{scripts} scripts");
}

/// The next waiter has not had its turn when such a body ends.
#[tokio::test]
async fn bodies_without_an_await_pass_the_key_on_by_one_command() {
    let server = RedisServer::start();
    let (locks, rival) = (manager(server.url()).await, manager(server.url()).await);
    let held = rival.lock("k").acquire().await.unwrap();
    let tasks: JoinSet<_> = (0..50).map(|_| locks.lock("k").wait_forever().run(async {})).collect();
    queue_has(&server, 1).await;
    held.release().await.unwrap();
    assert!(in_time(TIMEOUT, tasks.join_all()).await.iter().all(Result::is_ok));
    let scripts = server.scripts().await;
    assert!((50..75).contains(&scripts), "{scripts} scripts");
}

#[tokio::test]
async fn a_lease_that_is_handed_over_locally_takes_no_command() {
    let scripts = contend(false).await;
    assert!(scripts <= TASKS * EACH / 3, "{scripts} scripts");
}

/// Tasks of four processes that all want one key.
#[tokio::test]
async fn a_contended_acquisition_between_processes_takes_about_two_commands() {
    const EACH: u64 = 25;
    let server = RedisServer::start();
    let since = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..4 {
        let locks = manager(server.url()).await;
        for _ in 0..4 {
            let locks = locks.clone();
            tasks.spawn(async move {
                for _ in 0..EACH {
                    let guard = locks.lock("k").wait_forever().acquire().await.unwrap();
                    sleep(Duration::from_millis(1)).await;
                    guard.release().await.unwrap();
                }
            });
        }
    }
    in_time(SECOND * 60, tasks.join_all()).await;
    // One script for each question, and one for each release, which hands the key over.
    let (scripts, turns) = (server.scripts().await, 16 * EACH);
    assert!(
        (turns..=turns * 2 * 115 / 100 + 4 * own_questions(since)).contains(&scripts),
        "{scripts} scripts for {turns} turns"
    );
    assert!(server.keys().await.is_empty());
}

#[tokio::test]
async fn a_thousand_waiters_that_give_up_one_by_one_ask_as_often_as_one() {
    let server = RedisServer::start();
    let (holder, waiting) = (manager(server.url()).await, manager(server.url()).await);
    let held = holder.lock("k").acquire().await.unwrap();
    let (before, since) = (server.scripts().await, Instant::now());
    let mut crowd = JoinSet::new();
    for number in 0..1000 {
        let wait = Duration::from_millis(500) + Duration::from_millis(number);
        crowd.spawn(waiting.lock("k").wait(wait).acquire());
    }
    let busy = crowd.join_all().await;
    assert!(busy.iter().all(|result| matches!(result, Err(LockError::Busy { .. }))));
    // The first one checks its subscription and polls meanwhile, and the last one leaves the queue.
    let (attempts, own) = (server.scripts().await - before, own_questions(since));
    assert!((1..=own + 3).contains(&attempts), "{attempts} questions in {:?}", since.elapsed());
    queue_has(&server, 0).await;
    held.release().await.unwrap();
    assert!(server.keys().await.is_empty());
}
