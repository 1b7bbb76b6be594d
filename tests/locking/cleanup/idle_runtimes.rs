//! A call that has returned or was dropped leaves nothing behind, even if its runtime is never driven again.

use std::time::Duration;

use distlock::{LockError, LockManager, Release};
use test_support::{Proxy, RedisServer, eventually};
use tokio::runtime::{Builder, Runtime};

use super::{SOON, is_freed, manager};
use crate::long_timeouts;

const SHORT_WAIT: Duration = Duration::from_millis(100);

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

async fn times_out(locks: &LockManager, permits: usize) {
    let busy = locks.lock("k").permits(permits).wait(SHORT_WAIT).acquire().await;
    assert!(matches!(busy, Err(LockError::Busy { .. })), "{busy:?}");
}

#[test]
fn a_call_that_returned_busy_does_not_keep_a_key_that_is_handed_to_it_later() {
    for permits in [1, 2] {
        let server = RedisServer::start();
        let (idle, driven) = (current_thread(), current_thread());
        let (holder, waiter) = (driven.block_on(manager(server.url())), idle.block_on(manager(server.url())));
        let acquire = |_| driven.block_on(holder.lock("k").permits(permits).acquire()).unwrap();
        let guards: Vec<_> = (0..permits).map(acquire).collect();
        idle.block_on(times_out(&waiter, permits));
        driven.block_on(async {
            for guard in guards {
                guard.release().await.unwrap();
            }
            is_freed(&server).await;
        });
    }
}

#[test]
fn a_call_that_was_dropped_before_its_reply_leaves_no_key_when_its_runtime_idles_or_ends() {
    for runtime_ends in [false, true] {
        let server = RedisServer::start();
        let (idle, network) = (current_thread(), Runtime::new().unwrap());
        let proxy = network.block_on(Proxy::to(server.port()));
        let locks = idle.block_on(manager(proxy.url()));
        proxy.let_replies_flow(false);
        idle.block_on(async {
            tokio::select! {
                _ = locks.lock("k").acquire() => panic!("the proxy holds the reply back"),
                () = eventually(SOON, || server.has("lock:k")) => {}
            }
        });
        let _idle = (!runtime_ends).then_some(idle);
        proxy.let_replies_flow(true);
        network.block_on(is_freed(&server));
    }
}

#[test]
fn a_guard_that_is_dropped_as_the_last_runtime_ends_is_released() {
    let server = RedisServer::start();
    current_thread().block_on(async {
        drop(manager(server.url()).await.lock("k").acquire().await.unwrap());
    });
    current_thread().block_on(is_freed(&server));
}

#[test]
fn a_release_that_an_ending_runtime_leaves_to_an_idle_one_is_sent() {
    let server = RedisServer::start();
    let (idle, ending) = (current_thread(), current_thread());
    let locks = idle.block_on(manager(server.url()));
    idle.block_on(locks.lock("earlier").run(async {})).unwrap();
    drop(ending.block_on(locks.lock("k").acquire()).unwrap());
    drop(ending);
    current_thread().block_on(is_freed(&server));
}

/// The store forgets a waiter when it sends the waiter's release, so an empty queue also shows that no memory leaks.
#[test]
fn waits_leave_the_queue_when_their_runtimes_end() {
    let server = RedisServer::start();
    let driven = current_thread();
    let _held = driven.block_on(async { manager(server.url()).await.lock("k").acquire().await.unwrap() });
    let locks = long_timeouts::builder().url(server.url()).build().unwrap();
    for _ in 0..5 {
        current_thread().block_on(times_out(&locks, 1));
    }
    driven.block_on(eventually(SOON, async || server.waiters_of("lock:k").await == 0));
}

#[tokio::test]
async fn a_background_release_precedes_the_next_call_after_a_waiter_came_and_went() {
    let server = RedisServer::start();
    let (locks, rival) = (manager(server.url()).await, manager(server.url()).await);
    let waiter_comes_and_goes = async {
        times_out(&rival, 1).await;
        eventually(SOON, async || server.waiters_of("lock:k").await == 0).await;
    };
    locks.lock("k").release(Release::Background).run(waiter_comes_and_goes).await.unwrap();
    locks.lock("k").run(async {}).await.unwrap();
}
