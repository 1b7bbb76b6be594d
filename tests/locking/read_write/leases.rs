//! Each reader has a separate lease, which can expire, be lost, be broken or be dropped.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    task::Poll,
    time::Duration,
};

use distlock::LockError;
use test_support::eventually;
use tokio::task::yield_now;

use super::{
    KEY, TIMEOUT, await_waiters, client::Client, granted, is_busy, read, reader, reader_count, wait_for,
    write, writer,
};
use crate::every_store::fixture::Fixture;

on_every_store!(a_dead_reader_costs_only_its_own_ttl);
async fn a_dead_reader_costs_only_its_own_ttl(store: Fixture) {
    let ((one, two), direct) = (store.two_managers().await, store.store());
    let live = read(&one).await;
    let _dead = Client::reader(&*direct).holding(Duration::from_secs(1)).await;
    live.release().await.unwrap();
    writer(&two).wait(TIMEOUT).run(async {}).await.unwrap();
}

on_every_store!(a_reader_keeps_the_key_when_another_one_expires);
async fn a_reader_keeps_the_key_when_another_one_expires(store: Fixture) {
    let (locks, direct) = (store.manager("one").await, store.store());
    let live = read(&locks).await;
    let _dead = Client::reader(&*direct).holding(Duration::from_millis(100)).await;
    eventually(TIMEOUT, async || {
        live.renew().await.unwrap();
        reader_count(&locks).await == 1
    })
    .await;
    assert!(is_busy(writer(&locks)).await);
}

on_every_store!(a_reader_that_lost_its_lease_is_cancelled);
async fn a_reader_that_lost_its_lease_is_cancelled(store: Fixture) {
    let locks = store.manager("one").await;
    let work = async {
        store.delete(KEY).await;
        pending::<()>().await;
    };
    let result = reader(&locks).ttl(Duration::from_secs(4)).run(work).await;
    assert!(matches!(result, Err(LockError::Lost { .. })), "{result:?}");
}

on_every_store!(a_break_ends_all_readers_and_grants_the_key_to_the_waiting_writer);
async fn a_break_ends_all_readers_and_grants_the_key_to_the_waiting_writer(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let broken = [read(&one).await, read(&two).await];
    let waiting = wait_for(writer(&two));
    await_waiters(&one, 1).await;
    assert!(one.break_lock(&one.inspect(KEY).await.unwrap().unwrap()).await.unwrap());
    let writing = granted(waiting).await;
    for guard in &broken {
        let renewed = guard.renew().await;
        assert!(matches!(renewed, Err(LockError::Lost { .. })), "{renewed:?}");
    }
    writing.release().await.unwrap();
}

on_every_store!(a_broken_reader_does_not_return_when_new_readers_open_the_key);
async fn a_broken_reader_does_not_return_when_new_readers_open_the_key(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let broken = [read(&one).await, read(&one).await];
    assert!(two.break_lock(&two.inspect(KEY).await.unwrap().unwrap()).await.unwrap());
    let newcomer = read(&two).await;
    for guard in &broken {
        let renewed = guard.renew().await;
        assert!(matches!(renewed, Err(LockError::Lost { .. })), "{renewed:?}");
    }
    assert_eq!(reader_count(&two).await, 1);
    newcomer.release().await.unwrap();
    assert!(!is_busy(writer(&two)).await);
}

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

on_every_store!(a_reader_dropped_at_any_await_leaves_the_key_free);
async fn a_reader_dropped_at_any_await_leaves_the_key_free(store: Fixture) {
    let (one, two) = store.two_managers().await;
    for wait in [Duration::ZERO, TIMEOUT] {
        for steps in 1.. {
            let key = format!("{wait:?}:{steps}");
            let call = Box::pin(one.lock(&key).shared().wait(wait).run(yield_now()));
            if let Some(result) = run_for(steps, call).await {
                result.unwrap();
                assert!(steps > 2, "the call was never dropped");
                break;
            }
            // This request follows the dropped one on its connection, so the writer cannot get there first.
            one.inspect(&key).await.unwrap();
            two.lock(&key).wait(TIMEOUT).run(async {}).await.unwrap();
        }
    }
}

on_every_store!(a_dropped_waiting_reader_does_not_block_the_next_writer);
async fn a_dropped_waiting_reader_does_not_block_the_next_writer(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let writing = write(&one).await;
    let dropped = wait_for(reader(&two));
    await_waiters(&one, 1).await;
    let next = wait_for(writer(&two));
    await_waiters(&one, 2).await;

    // The release does not wait for the cleanup, so the store may still pick the dropped reader.
    dropped.abort();
    writing.release().await.unwrap();
    granted(next).await.release().await.unwrap();
}
