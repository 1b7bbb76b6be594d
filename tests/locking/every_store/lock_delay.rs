//! The store keeps the key of a cancelled function for the lock delay. `lease::lock_delay` tests the delay's length.

use std::{future::pending, sync::Arc, thread, time::Duration};

use distlock::{LockManager, LockRequest};
use test_support::eventually;
use tokio::{runtime::Builder, sync::Notify, task::JoinHandle, time::Instant};

use super::{LONG, TIMEOUT, await_waiters, fixture::Fixture};

/// Much shorter than the TTL, and longer than any test.
const DELAY: Duration = Duration::from_secs(200);

/// Spawns a function that never returns, and waits until it has started.
async fn start(request: LockRequest) -> JoinHandle<()> {
    let started = Arc::new(Notify::new());
    let has_started = Arc::clone(&started);
    let body = async move {
        started.notify_one();
        pending::<()>().await;
    };
    let task = tokio::spawn(async { _ = request.run(body).await });
    has_started.notified().await;
    task
}

/// Waits until the key's lease has been cut to the delay, and fails if the key is freed instead.
async fn await_delay(locks: &LockManager) {
    let remaining = async || locks.inspect("order").await.unwrap().expect("the key is locked").remaining;
    eventually(TIMEOUT, async || remaining().await.unwrap() <= DELAY).await;
    assert!(locks.lock("order").acquire_or_none().await.unwrap().is_none());
}

on_every_store!(a_waiter_gets_the_key_of_a_cancelled_function_after_the_delay);
async fn a_waiter_gets_the_key_of_a_cancelled_function_after_the_delay(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let delay = Duration::from_secs(2);
    // A waiter of the same runtime would normally be handed the key.
    for (waiter, request) in [(&one, one.lock("order")), (&two, one.lock("order").fenced())] {
        let function = start(request.lock_delay(delay)).await;
        let next = tokio::spawn(waiter.lock("order").wait(TIMEOUT).run(async { Instant::now() }));
        await_waiters(&one, "order", 1).await;
        let cancelled_at = Instant::now();
        function.abort();
        let waited = next.await.unwrap().unwrap() - cancelled_at;
        // Servers count whole milliseconds.
        assert!(waited + Duration::from_millis(5) >= delay, "{waited:?}");
    }
}

on_every_store!(cancelled_once_work_keeps_its_key_and_is_not_recorded);
async fn cancelled_once_work_keeps_its_key_and_is_not_recorded(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let (started, delay) = (Notify::new(), Duration::from_secs(2));
    let work = async {
        started.notify_one();
        pending::<Result<(), ()>>().await
    };
    let began = Instant::now();
    tokio::select! {
        result = one.lock("order").once(LONG).lock_delay(delay).run_once(work) => panic!("{result:?}"),
        () = started.notified() => {}
    }
    let retry = two.lock("order").once(LONG).wait(TIMEOUT).run_once(async { Ok::<_, ()>(began.elapsed()) });
    let waited = retry.await.unwrap().unwrap();
    assert!(waited + Duration::from_millis(5) >= delay, "{waited:?}");
}

on_every_store!(the_delay_outlasts_a_shutdown_and_its_manager);
async fn the_delay_outlasts_a_shutdown_and_its_manager(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let function = start(one.lock("order").lock_delay(DELAY)).await;
    one.shutdown().await;
    function.await.unwrap();
    drop(one);
    await_delay(&two).await;
}

on_every_store!(a_function_that_ends_with_its_runtime_has_the_delay);
async fn a_function_that_ends_with_its_runtime_has_the_delay(store: Fixture) {
    let (one, two) = store.two_managers().await;
    // This gives the current runtime a keeper, which takes over the release.
    one.lock("other").run(async {}).await.unwrap();
    let request = one.lock("order").lock_delay(DELAY);
    let worker = thread::spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        drop(runtime.block_on(start(request)));
    });
    tokio::task::spawn_blocking(|| worker.join()).await.unwrap().unwrap();
    await_delay(&two).await;
}
