//! `once` only records work that was done, and only replays it to the same request.

use axum::http::StatusCode;
use distlock::{KeyFault, LockError, LockManager, distributed_lock};
use tokio::task::spawn_blocking;

use super::{LONG, fixture::Fixture, holder_of};

#[track_caller]
fn assert_names_remedy(error: &LockError, remedy: &str) {
    assert!(matches!(error, LockError::Config { reason, .. } if reason.contains(remedy)), "{error:?}");
}

#[distributed_lock(key = "hook", once = LONG, detach = false, locks = locks)]
async fn hook(locks: &LockManager, status: u16) -> Result<StatusCode, LockError> {
    Ok(StatusCode::from_u16(status).unwrap())
}

on_every_store!(a_status_that_a_retry_can_change_is_not_recorded);
async fn a_status_that_a_retry_can_change_is_not_recorded(store: Fixture) {
    let locks = store.manager("one").await;
    for status in [401, 403, 409, 429, 503, 200] {
        assert_eq!(hook(&locks, status).await.unwrap(), status);
    }
    let repeated = hook(&locks, 200).await;
    assert!(matches!(repeated, Err(LockError::AlreadyDone { .. })), "{repeated:?}");
}

#[distributed_lock(key = "purchase:{id}:{user}", once = LONG, on_done = skip, detach = false, locks = locks)]
async fn purchase(locks: &LockManager, id: &str, user: &str) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "refund:{id}", once = LONG, replay = "{note}", detach = false, locks = locks)]
async fn refund(locks: &LockManager, id: &str, note: &str) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "cart:{id}", locks = locks)]
async fn edit_cart(locks: &LockManager, id: &str) -> Result<(), LockError> {
    Ok(())
}

on_every_store!(an_empty_value_in_the_key_is_invalid_only_with_once);
async fn an_empty_value_in_the_key_is_invalid_only_with_once(store: Fixture) {
    let locks = &store.manager("one").await;
    for (result, expected) in [
        (purchase(locks, "", "7").await, "purchase::7"),
        (purchase(locks, "a", "").await, "purchase:a:"),
        (refund(locks, "", "late").await, "refund:"),
    ] {
        assert!(
            matches!(&result, Err(LockError::InvalidKey { key, reason: KeyFault::EmptyValue, .. }) if key == expected),
            "{result:?}"
        );
    }
    purchase(locks, "a", "7").await.unwrap();
    refund(locks, "a", "").await.unwrap();
    edit_cart(locks, "").await.unwrap();
}

on_every_store!(only_complete_records_the_work_of_a_guard);
async fn only_complete_records_the_work_of_a_guard(store: Fixture) {
    let job = store.manager("one").await.lock("job").once(LONG);
    job.clone().acquire_once().await.unwrap().release().await.unwrap();
    let blocking = job.clone();
    spawn_blocking(|| blocking.blocking_acquire_once()?.blocking_release()).await.unwrap().unwrap();
    job.clone().acquire_once().await.unwrap().complete().await.unwrap();
    let repeated = job.acquire_once().await;
    assert!(matches!(repeated, Err(LockError::AlreadyDone { .. })), "{repeated:?}");
}

on_every_store!(a_guard_with_once_needs_acquire_once);
async fn a_guard_with_once_needs_acquire_once(store: Fixture) {
    let locks = store.manager("one").await;
    let job = locks.lock("job").once(LONG);
    assert_names_remedy(&job.clone().acquire().await.unwrap_err(), "`acquire_once`");
    assert_names_remedy(&job.clone().acquire_or_none().await.unwrap_err(), "`acquire_once`");
    let blocking = spawn_blocking(|| job.blocking_acquire()).await.unwrap();
    assert_names_remedy(&blocking.unwrap_err(), "`blocking_acquire_once`");
    assert_eq!(holder_of(&locks, "job").await, None);

    assert_names_remedy(&locks.lock("job").acquire_once().await.unwrap_err(), "`.once(window)`");
    let plain = locks.lock("job").acquire().await.unwrap();
    assert_names_remedy(&plain.complete().await.unwrap_err(), "`release`");
}

on_every_store!(replay_needs_a_fingerprint_or_an_explicit_choice);
async fn replay_needs_a_fingerprint_or_an_explicit_choice(store: Fixture) {
    let request = store.manager("one").await.lock("report").once(LONG).replay();
    let work = async |run: u8| Ok::<_, ()>(run);
    assert_names_remedy(&request.clone().run_once(work(1)).await.unwrap_err(), "`without_fingerprint()`");
    for (request, run) in [(request.clone().without_fingerprint(), 2), (request.recompute(), 3)] {
        assert_eq!(request.run_once(work(run)).await.unwrap().unwrap().value, 2);
    }
}
