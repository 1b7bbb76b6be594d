//! A dropped call without a lock delay does not leave its key locked.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use distlock::LockManager;
use tokio::task::yield_now;

use super::{LONG, TIMEOUT, await_waiters, fixture::Fixture};

/// Runs `call` for a number of steps, and returns its output or drops it. Each await has two steps, so the call
/// is dropped both before and after the response arrives.
async fn run_for<F: Future>(mut steps: usize, call: F) -> Option<F::Output> {
    let mut call = pin!(call);
    poll_fn(|cx| {
        if steps == 0 {
            return Poll::Ready(None);
        }
        match call.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if steps == 1 => Poll::Ready(None),
            Poll::Pending => {
                steps -= 2;
                Poll::Pending
            }
        }
    })
    .await
}

/// Makes one kind of call, whose function awaits once.
async fn call(locks: &LockManager, kind: &str, key: &str) {
    let request = locks.lock(key).lock_delay(Duration::ZERO);
    match kind {
        "plain" => request.run(yield_now()).await.unwrap(),
        "waiting" => request.wait(TIMEOUT).run(yield_now()).await.unwrap(),
        "fenced" => request.fenced().run(yield_now()).await.unwrap(),
        "keys" => {
            let both = locks.lock_all([key, &format!("{key}:second")]);
            both.lock_delay(Duration::ZERO).run(yield_now()).await.unwrap();
        }
        _ => {
            let work = async {
                yield_now().await;
                Ok::<_, ()>(())
            };
            request.once(LONG).run_once(work).await.unwrap().unwrap();
        }
    }
}

on_every_store!(a_call_dropped_at_any_await_leaves_the_key_free);
async fn a_call_dropped_at_any_await_leaves_the_key_free(store: Fixture) {
    let (one, two) = store.two_managers().await;
    for kind in ["plain", "waiting", "fenced", "keys", "once"] {
        for steps in 1.. {
            let key = format!("{kind}:{steps}");
            if run_for(steps, Box::pin(call(&one, kind, &key))).await.is_some() {
                assert!(steps > 2, "the {kind} call was never dropped");
                break;
            }
            // This request follows the dropped one on its connection, so the next call cannot get there first.
            one.inspect(&key).await.unwrap();
            let next = two.lock_all([key.clone(), format!("{key}:second")]).wait(TIMEOUT);
            next.run(async {}).await.unwrap();
        }
    }
}

on_every_store!(a_dropped_waiter_does_not_block_the_next_one);
async fn a_dropped_waiter_does_not_block_the_next_one(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let guard = one.lock("order").acquire().await.unwrap();
    let dropped = tokio::spawn(two.lock("order").wait_forever().acquire());
    await_waiters(&one, "order", 1).await;
    let next = tokio::spawn(store.manager("three").await.lock("order").wait(TIMEOUT).run(async {}));
    await_waiters(&one, "order", 2).await;

    // The release does not wait for the cleanup, so the store may still pick the dropped waiter.
    dropped.abort();
    guard.release().await.unwrap();
    next.await.unwrap().unwrap();
}
