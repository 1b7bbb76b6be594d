//! During an outage every call fails instead of hanging, and afterwards the same managers work again.

use std::{future::pending, time::Duration};

use distlock::{LockError, LockManager, LostReason};
use test_support::{eventually, in_time};

use super::{LONG, SHORT_TTL, TIMEOUT, await_waiters, fixture::Fixture};

/// Returns a connected manager whose requests time out after two seconds.
async fn impatient_manager(store: &Fixture) -> LockManager {
    let timeout = Duration::from_secs(2);
    let locks =
        store.builder("impatient").connect_timeout(timeout).response_timeout(timeout).build().unwrap();
    await_recovery(&locks).await;
    locks
}

async fn await_recovery(locks: &LockManager) {
    eventually(TIMEOUT, async || locks.inspect("probe").await.is_ok()).await;
}

/// Asserts that each kind of call fails with a transient store error.
async fn assert_calls_fail(locks: &LockManager) {
    let errors = in_time(TIMEOUT, async {
        tokio::join!(
            async { locks.lock("plain").acquire().await.unwrap_err() },
            async { locks.lock("waiting").wait(Duration::from_millis(100)).acquire().await.unwrap_err() },
            async { locks.lock("once").once(LONG).acquire_once().await.unwrap_err() },
            async { locks.inspect("plain").await.unwrap_err() },
            async { locks.list("").next().await.unwrap().unwrap_err() },
            async { locks.forget("once").await.unwrap_err() },
        )
    });
    for error in <[LockError; 6]>::from(errors.await) {
        assert!(matches!(&error, LockError::Store { source, .. } if source.is_transient()), "{error:?}");
    }
}

on_every_store!(calls_fail_while_the_server_is_paused_and_work_afterwards, except memory);
async fn calls_fail_while_the_server_is_paused_and_work_afterwards(store: Fixture) {
    let other = store.manager("other").await;
    let locks = impatient_manager(&store).await;
    let guard = locks.lock("held").acquire().await.unwrap();
    store.pause();
    Box::pin(assert_calls_fail(&locks)).await;

    store.resume();
    await_recovery(&locks).await;
    // The outage was shorter than the TTL.
    guard.renew().await.unwrap();
    guard.release().await.unwrap();
    other.lock("held").run(async {}).await.unwrap();
}

on_every_store!(a_waiting_once_call_whose_first_request_times_out_runs_its_work_once, except memory);
async fn a_waiting_once_call_whose_first_request_times_out_runs_its_work_once(store: Fixture) {
    let (locks, other) = (impatient_manager(&store).await, store.manager("other").await);
    store.pause();
    let call = tokio::spawn(locks.lock("k").once(LONG).wait(TIMEOUT).acquire_once());
    // This request is sent later, so it times out later too.
    tokio::task::yield_now().await;
    locks.inspect("k").await.unwrap_err();

    store.resume();
    let guard = call.await.unwrap().unwrap();
    assert!(matches!(other.lock("k").acquire().await, Err(LockError::Busy { .. })));
    guard.complete().await.unwrap();
    assert!(matches!(other.lock("k").once(LONG).acquire_once().await, Err(LockError::AlreadyDone { .. })));
    other.lock("k").wait(TIMEOUT).run(async {}).await.unwrap();
}

on_every_store!(a_function_is_cancelled_when_its_lease_expires_during_an_outage, except memory);
async fn a_function_is_cancelled_when_its_lease_expires_during_an_outage(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let work = async {
        store.pause();
        pending::<()>().await;
    };
    // The renewal's own timeout is longer than this limit.
    let lost = in_time(TIMEOUT, one.lock("import").ttl(SHORT_TTL).run(work)).await;
    assert!(matches!(lost, Err(LockError::Lost { reason: LostReason::Expired, .. })), "{lost:?}");
    store.resume();
    two.lock("import").wait(TIMEOUT).run(async {}).await.unwrap();
}

on_every_store!(calls_fail_after_a_crash_and_waiting_and_fencing_work_after_the_restart, except memory);
async fn calls_fail_after_a_crash_and_waiting_and_fencing_work_after_the_restart(mut store: Fixture) {
    let (one, two) = store.two_managers().await;
    let impatient = impatient_manager(&store).await;
    let before = one.lock("ledger").fenced().ttl(SHORT_TTL).acquire().await.unwrap();
    let token_before = before.fencing_token();
    before.release().await.unwrap();
    store.kill();
    Box::pin(assert_calls_fail(&impatient)).await;

    store.restart();
    for locks in [&one, &two, &impatient] {
        await_recovery(locks).await;
    }
    // A crash may undo the release, and the key is then held until its TTL expires.
    let after = one.lock("ledger").fenced().wait(TIMEOUT).acquire().await.unwrap();
    assert!(after.fencing_token() > token_before, "{after:?} after {token_before:?}");
    let waiter = tokio::spawn(two.lock("ledger").wait(TIMEOUT).run(async {}));
    await_waiters(&one, "ledger", 1).await;
    after.release().await.unwrap();
    waiter.await.unwrap().unwrap();
}
