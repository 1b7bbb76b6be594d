//! A release can hand the key to the next waiter of its own process. With `fair = false` the waiter gets even
//! the lease, without a command.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Waker},
    time::{Duration, Instant},
};

use distlock::{LockError, LockManager};
use test_support::{RedisServer, eventually, in_time};
use tokio::{
    runtime::{Builder, Runtime},
    sync::mpsc,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    LATER, SECOND, SOON, gets, manager, own_questions, queue_has, queue_length, wait_for, wait_in_queue,
};
use crate::long_timeouts;

#[tokio::test]
async fn fencing_tokens_rise_over_hand_overs_within_a_process() {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    let mut held = locks.lock("k").fenced().acquire().await.unwrap();
    for fair in [true, true, false, false] {
        let waiter = wait_for(locks.lock("k").fenced().fair(fair));
        queue_has(&server, 1).await;
        let behind = wait_for(locks.lock("k").fenced().fair(fair));
        for waiter in [waiter, behind] {
            let before = held.fencing_token().expect("the lock is fenced");
            held.release().await.unwrap();
            held = gets(waiter).await;
            assert!(held.fencing_token().expect("the lock is fenced") > before);
        }
    }
}

#[tokio::test]
async fn a_release_dropped_midway_hands_the_key_to_the_next_waiter() {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    let held = locks.lock("k").acquire().await.unwrap();
    let first = wait_in_queue(&server, &locks, 1).await;
    let second = wait_for(locks.lock("k"));
    held.release().await.unwrap();
    let held = gets(first).await;
    // The second waiter becomes the contender, and has not asked yet.
    tokio::task::yield_now().await;
    let (before, since) = (server.scripts().await, Instant::now());
    {
        let mut release = Box::pin(held.release());
        let _ = release.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    }
    let held = gets(second).await;
    let sent = server.scripts().await - before;
    assert!((1..=1 + own_questions(since)).contains(&sent), "{sent} scripts");
    held.release().await.unwrap();
    assert!(server.keys().await.is_empty());
}

/// A waiter leaves at the moment at which a holder on another runtime hands the key over to it. Either
/// command may come first.
#[test]
fn a_waiter_that_leaves_during_its_hand_over_delays_no_other() {
    let runtime = || Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (here, there): (Runtime, Runtime) = (runtime(), runtime());
    here.block_on(async {
        let server = RedisServer::start();
        let (locks, elsewhere) = (manager(server.url()).await, manager(server.url()).await);
        for gap in 0..60 {
            let held = locks.lock("k").wait(SOON).acquire().await.unwrap();
            let leaver = there.spawn(locks.lock("k").wait_forever().acquire());
            queue_has(&server, 1).await;
            let other = wait_for(elsewhere.lock("k"));
            queue_has(&server, 2).await;
            let release = tokio::spawn(async move {
                sleep(Duration::from_micros(300)).await;
                held.release().await
            });
            sleep(Duration::from_micros(250 + gap * 5)).await;
            leaver.abort();
            drop(leaver);
            release.await.unwrap().unwrap();
            // A lease without a holder would block the key for its TTL.
            gets(other).await.release().await.unwrap();
        }
        eventually(SOON, || async { server.keys().await.is_empty() }).await;
    });
    there.shutdown_background();
}

#[tokio::test]
async fn local_hand_overs_leave_other_processes_their_share() {
    let server = RedisServer::start();
    let (crowded, other) = (manager(server.url()).await, manager(server.url()).await);
    let served = Arc::new(AtomicU64::new(0));
    let mut crowd = JoinSet::new();
    for _ in 0..10 {
        let (locks, served) = (crowded.clone(), Arc::clone(&served));
        crowd.spawn(async move {
            loop {
                let guard = locks.lock("k").fair(false).wait_forever().acquire().await.unwrap();
                served.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_millis(1)).await;
                guard.release().await.unwrap();
            }
        });
    }
    for _ in 0..5 {
        // The crowd may be in the wait queue, too.
        let (before, waiter) = (queue_length(&server).await, wait_for(other.lock("k")));
        eventually(SOON, || async { waiter.is_finished() || queue_length(&server).await > before.min(1) })
            .await;
        let at_arrival = served.load(Ordering::Relaxed);
        let guard = gets(waiter).await;
        let overtaken_by = served.load(Ordering::Relaxed) - at_arrival;
        assert!(overtaken_by <= 2 * 17, "{overtaken_by} of the crowd came first");
        guard.release().await.unwrap();
    }
    crowd.shutdown().await;
    eventually(SOON, || async { server.keys().await.is_empty() }).await;
}

#[tokio::test]
async fn a_lease_handed_over_locally_is_renewed_and_released_by_its_new_holder() {
    const TTL: Duration = Duration::from_secs(2);
    let server = RedisServer::start();
    let locks = long_timeouts::builder().url(server.url()).ttl(TTL).connect().await.unwrap();
    let held = locks.lock("k").acquire().await.unwrap();
    let waiter = wait_for(locks.lock("k").fair(false));
    queue_has(&server, 1).await;
    let owner: String = server.command(&["GET", "lock:k"]).await;
    drop(held);
    let guard = gets(waiter).await;
    assert_eq!(server.command::<String>(&["GET", "lock:k"]).await, owner, "it is the same lease");
    sleep(TTL * 5 / 4).await;
    assert!(guard.is_held());
    assert!(server.has("lock:k").await);
    guard.release().await.unwrap();
    eventually(SOON, || async { server.keys().await.is_empty() }).await;
}

#[tokio::test]
async fn a_lost_lease_or_one_of_another_ttl_is_not_handed_over_locally() {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    for lost in [false, true] {
        let ttl = if lost { Duration::from_secs(30) } else { Duration::from_secs(20) };
        let held = locks.lock("k").acquire().await.unwrap();
        let waiter = wait_for(locks.lock("k").ttl(ttl).fair(false));
        queue_has(&server, 1).await;
        let before: String = server.command(&["GET", "lock:k"]).await;
        if lost {
            server.command::<()>(&["SET", "lock:k", "theirs", "PX", "100"]).await;
            assert!(matches!(held.renew().await, Err(LockError::Lost { .. })));
        }
        let _ = held.release().await;
        let guard = gets(waiter).await;
        let after: String = server.command(&["GET", "lock:k"]).await;
        assert!(after != before && after != "theirs");
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_is_nearly_over_is_not_handed_over_locally() {
    const TTL: Duration = Duration::from_secs(10);
    let locks = LockManager::in_memory();
    let held = locks.lock("k").ttl(TTL).renew(false).acquire().await.unwrap();
    let acquire = locks.lock("k").ttl(TTL).fair(false).wait_forever().acquire();
    let waiter = tokio::spawn(async { acquire.await.unwrap().remaining() });
    sleep(TTL * 9 / 10).await;
    held.release().await.unwrap();
    let remaining = gets(waiter).await;
    assert!(remaining > TTL / 2, "{remaining:?}");
}

/// The waiter leaves at the moment at which the lease is handed over to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_whose_next_holder_leaves_is_released() {
    let locks = LockManager::in_memory();
    for gap in 0..100_u64 {
        let held = locks.lock("k").wait(SOON).acquire().await.unwrap();
        let (started, mut starts) = mpsc::channel(1);
        let acquire = locks.lock("k").fair(false).wait_forever().acquire();
        let waiter = tokio::spawn(async move {
            let _ = started.send(()).await;
            acquire.await
        });
        starts.recv().await;
        sleep(Duration::from_micros(gap % 5 * 100)).await;
        let release = tokio::spawn(held.release());
        for _ in 0..gap * 9 {
            std::hint::spin_loop();
        }
        waiter.abort();
        drop(waiter);
        release.await.unwrap().unwrap();
        let free = in_time(SOON, locks.lock("k").wait(SOON).acquire()).await;
        free.expect("the key is free").release().await.unwrap();
    }
}

/// With two tasks, the runtime's queue is empty after each hand-over, so the count cannot live there.
#[tokio::test]
async fn two_unfair_tasks_pass_a_lease_on_at_most_16_times_before_another_process_gets_the_key() {
    let server = RedisServer::start();
    let (locks, rival) = (manager(server.url()).await, manager(server.url()).await);
    let mut held = locks.lock("k").acquire().await.unwrap();
    let rival = wait_in_queue(&server, &rival, 1).await;
    let mut hand_overs = 0;
    loop {
        let mut next = wait_for(locks.lock("k").fair(false));
        queue_has(&server, 2).await;
        // The reply to the waiter's request has arrived by the time that a later command returns.
        locks.inspect("k").await.unwrap();
        held.release().await.unwrap();
        eventually(SOON, async || next.is_finished() || rival.is_finished()).await;
        if rival.is_finished() {
            break;
        }
        held = (&mut next).await.unwrap();
        hand_overs += 1;
        assert!(hand_overs <= 16, "the other process starves");
        queue_has(&server, 1).await;
    }
    assert_eq!(hand_overs, 16);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_without_renewal_takes_over_no_lease() {
    let locks = LockManager::in_memory();
    let request = locks.lock("k").fair(false).renew(false);
    let held = request.clone().acquire().await.unwrap();
    let waiter = wait_for(request);
    sleep(LATER).await;
    let id = locks.inspect("k").await.unwrap().unwrap().id();
    held.release().await.unwrap();
    let _next = gets(waiter).await;
    assert_ne!(locks.inspect("k").await.unwrap().unwrap().id(), id);
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_its_next_holder_finds_too_old_is_released() {
    let request = LockManager::in_memory().lock("k").ttl(60 * SECOND).fair(false);
    let held = request.clone().acquire().await.unwrap();
    let mut waiter = Box::pin(request.wait_forever().acquire());
    timeout(LATER, &mut waiter).await.unwrap_err();
    held.release().await.unwrap();
    sleep(40 * SECOND).await;
    assert!(in_time(SOON, waiter).await.unwrap().is_held());
}
