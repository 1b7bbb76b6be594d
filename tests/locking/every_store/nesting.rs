//! A nested call for a key that encloses it fails instead of waiting for itself.

use distlock::LockError;

use super::{LONG, fixture::Fixture};

on_every_store!(a_future_runs_under_the_locks_that_poll_it_wherever_it_was_created);
async fn a_future_runs_under_the_locks_that_poll_it_wherever_it_was_created(store: Fixture) {
    let locks = store.manager("one").await;
    let a = locks.lock_all(["a:1", "a:2"]).acquire().await.unwrap();
    let b = locks.lock("b").acquire().await.unwrap();
    let is_reentrant = |result: Result<_, _>| matches!(result, Err(LockError::Reentrant { .. }));

    for key in ["a:1", "a:2", "b"] {
        let nested = || locks.lock(key).wait(LONG).acquire();
        assert!(is_reentrant(a.run(b.run(nested())).await.unwrap().unwrap()), "{key}");
        let built_first = b.run(nested());
        assert!(is_reentrant(a.run(async { built_first.await.unwrap() }).await.unwrap()), "{key}");
    }

    // This future was created under `a`, but is polled beside it.
    let mut built_inside = None;
    a.run(async { built_inside = Some(b.run(locks.lock("a:1").acquire())) }).await.unwrap();
    let _still_running = a.run(async {});
    assert!(matches!(built_inside.unwrap().await.unwrap(), Err(LockError::Busy { .. })));
}
