//! Completion records: `once`, `replay`, `IdempotencyLayer` and `forget`.

use std::time::Duration;

use axum::{Router, body::Body, extract::Request, http::StatusCode, routing::post};
use distlock::{IdempotencyKey, IdempotencyLayer, LockError, LockManager, LockRequest};
use http_body_util::BodyExt;
use test_support::eventually;
use tokio::task::JoinSet;
use tower::ServiceExt;

use super::{LONG, TIMEOUT, await_waiters, fixture::Fixture};

/// Runs work that succeeds, and returns `false` if the work had already completed.
async fn runs(request: LockRequest) -> bool {
    match request.run_once(async { Ok::<_, ()>(()) }).await {
        Ok(_) => true,
        Err(LockError::AlreadyDone { .. }) => false,
        Err(error) => panic!("{error:?}"),
    }
}

on_every_store!(completed_work_does_not_run_again_even_for_waiters);
async fn completed_work_does_not_run_again_even_for_waiters(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let three = store.manager("three").await;
    let guard = one.lock("nightly").once(LONG).acquire_once().await.unwrap();
    let waiters: JoinSet<_> = [&two, &two, &three]
        .map(|locks| runs(locks.lock("nightly").once(LONG).wait(TIMEOUT)))
        .into_iter()
        .collect();
    await_waiters(&one, "nightly", 2).await;
    guard.complete().await.unwrap();
    assert_eq!(waiters.join_all().await, [false; 3]);

    let error = two.lock("nightly").once(LONG).acquire_once().await.unwrap_err();
    let LockError::AlreadyDone { holder, .. } = &error else { panic!("{error:?}") };
    assert_eq!(holder.label.as_deref(), Some("one"));
}

on_every_store!(work_runs_again_after_a_failure_and_after_its_window);
async fn work_runs_again_after_a_failure_and_after_its_window(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let failed = one.lock("nightly").once(LONG).run_once(async { Err::<(), _>("failed") }).await;
    assert_eq!(failed.unwrap(), Err("failed"));
    assert!(runs(two.lock("nightly").once(Duration::from_millis(200))).await);
    eventually(TIMEOUT, || runs(one.lock("nightly").once(LONG))).await;
}

on_every_store!(a_retry_replays_the_first_result_unless_its_parameters_differ);
async fn a_retry_replays_the_first_result_unless_its_parameters_differ(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let pay = async |locks: &LockManager, cents: u32, receipt: &str| {
        let request = locks.lock("payment").once(LONG).replay().fingerprint(&cents);
        let outcome = request.run_once(async { Ok::<_, ()>(receipt.to_owned()) }).await?.unwrap();
        Ok::<_, LockError>((outcome.value, outcome.replayed))
    };
    let receipt = "re\u{e7}u \0\n\\ 'first'";
    assert_eq!(pay(&one, 500, receipt).await.unwrap(), (receipt.to_owned(), false));
    assert_eq!(pay(&two, 500, "second").await.unwrap(), (receipt.to_owned(), true));
    let reused = pay(&two, 900, "third").await;
    assert!(matches!(reused, Err(LockError::KeyReused { .. })), "{reused:?}");
}

on_every_store!(the_idempotency_layer_replays_the_response_of_another_instance);
async fn the_idempotency_layer_replays_the_response_of_another_instance(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let pay = async |locks: &LockManager, instance: &'static str, key: &str, body: &'static str| {
        let layer = IdempotencyLayer::new(locks.clone(), |_| Some("customer".to_owned()));
        let handler = post(move || async move { (StatusCode::CREATED, instance) });
        let request = Request::post("/payments").header("idempotency-key", key).body(Body::from(body));
        let app = Router::new().route("/payments", handler).route_layer(layer);
        let response = app.oneshot(request.unwrap()).await.unwrap();
        let (status, is_replay) = (response.status(), response.headers().contains_key("idempotent-replayed"));
        (status, is_replay, response.into_body().collect().await.unwrap().to_bytes())
    };
    assert_eq!(pay(&one, "one", "a", "500").await, (StatusCode::CREATED, false, "one".into()));
    assert_eq!(pay(&two, "two", "a", "500").await, (StatusCode::CREATED, true, "one".into()));
    assert_eq!(pay(&two, "two", "a", "900").await.0, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(pay(&two, "two", "b", "500").await, (StatusCode::CREATED, false, "two".into()));
}

on_every_store!(forget_deletes_the_completion_record_but_not_the_lease);
async fn forget_deletes_the_completion_record_but_not_the_lease(store: Fixture) {
    let (one, two) = store.two_managers().await;
    assert!(runs(one.lock("report").once(LONG)).await);
    assert!(!runs(two.lock("report").once(LONG)).await);

    let writer = one.lock("report").wait(TIMEOUT).acquire().await.unwrap();
    assert!(two.forget("report").await.unwrap());
    assert!(!two.forget("report").await.unwrap());
    writer.renew().await.unwrap();
    writer.release().await.unwrap();
    assert!(runs(two.lock("report").once(LONG)).await);
}

on_every_store!(break_lock_refuses_a_completion_record_and_names_forget);
async fn break_lock_refuses_a_completion_record_and_names_forget(store: Fixture) {
    let (one, operator) = store.two_managers().await;
    assert!(runs(one.lock("payment").once(LONG)).await);
    let inspected = operator.inspect("payment").await.unwrap().unwrap();
    let listed = operator.list("payment").next().await.unwrap().unwrap();
    for record in [inspected, listed] {
        let error = operator.break_lock(&record).await.unwrap_err();
        assert!(error.key() == "payment" && error.to_string().contains("`forget`"), "{error:?}");
        assert!(!runs(one.lock("payment").once(LONG)).await);
    }
}

on_every_store!(a_break_of_a_holder_that_has_finished_meanwhile_leaves_its_record);
async fn a_break_of_a_holder_that_has_finished_meanwhile_leaves_its_record(store: Fixture) {
    let (one, operator) = store.two_managers().await;
    let work = async { operator.inspect("payment").await };
    let seen = one.lock("payment").once(LONG).run_once(work).await.unwrap().unwrap().unwrap();
    assert!(!operator.break_lock(&seen).await.unwrap());
    assert!(!runs(one.lock("payment").once(LONG)).await);
}

on_every_store!(work_that_finishes_after_its_key_was_deleted_is_recorded_except_on_postgres);
async fn work_that_finishes_after_its_key_was_deleted_is_recorded_except_on_postgres(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let work = async {
        store.delete("payment").await;
        Ok::<_, ()>(())
    };
    one.lock("payment").once(LONG).run_once(work).await.unwrap().unwrap();
    one.drain(TIMEOUT).await;
    assert_eq!(runs(two.lock("payment").once(LONG)).await, matches!(store, Fixture::Postgres(..)));
}

on_every_store!(the_idempotency_layer_records_a_response_whose_key_was_deleted_except_on_postgres);
async fn the_idempotency_layer_records_a_response_whose_key_was_deleted_except_on_postgres(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let pay = async |locks: &LockManager, instance: &'static str| {
        let layer = IdempotencyLayer::new(locks.clone(), |_| Some("customer".to_owned()));
        let operator = locks.clone();
        let handler = post(move || async move {
            let holder = operator.inspect(&IdempotencyKey::new("customer", "a").lock_key()).await.unwrap();
            assert!(operator.break_lock(&holder.unwrap()).await.unwrap());
            instance
        });
        let request = Request::post("/").header("idempotency-key", "a").body(Body::empty());
        let response = Router::new().route("/", handler).route_layer(layer).oneshot(request.unwrap()).await;
        response.unwrap().into_body().collect().await.unwrap().to_bytes()
    };
    assert_eq!(pay(&one, "one").await, "one");
    one.drain(TIMEOUT).await;
    assert_eq!(pay(&two, "two").await, if matches!(store, Fixture::Postgres(..)) { "two" } else { "one" });
}
