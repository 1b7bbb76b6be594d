//! A payment whose helper has seen a drain is still recorded, so that the client's retry does not charge again.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::SeqCst},
};

use axum::{Router, body::Body, extract::Request, routing::post};
use distlock::{IdempotencyLayer, LockError, LockManager, distributed_lock, fail_if_draining};
use test_support::eventually;
use tower::ServiceExt;

use super::{LONG, TIMEOUT, fixture::Fixture};

/// The first charge lasts until the drain, and ignores the error of a helper's check.
async fn charge(charges: &AtomicU32) -> u32 {
    let number = charges.fetch_add(1, SeqCst) + 1;
    eventually(TIMEOUT, async || number > 1 || fail_if_draining().is_err()).await;
    number
}

/// Drains the instance that gets the first request, and asserts that a retry on another instance charges nothing.
async fn assert_one_charge(store: Fixture, request: impl AsyncFn(LockManager, Arc<AtomicU32>)) {
    let ((old, new), charges) = (store.two_managers().await, Arc::new(AtomicU32::new(0)));
    tokio::join!(request(old.clone(), Arc::clone(&charges)), async {
        eventually(TIMEOUT, async || charges.load(SeqCst) > 0).await;
        old.drain(LONG).await;
    });
    request(new, Arc::clone(&charges)).await;
    assert_eq!(charges.load(SeqCst), 1);
}

on_every_store!(the_layer_records_a_response_after_a_failed_check);
async fn the_layer_records_a_response_after_a_failed_check(store: Fixture) {
    assert_one_charge(store, async |locks, charges| {
        let handler = async move || charge(&charges).await.to_string();
        let layer = IdempotencyLayer::new(locks, |_| Some("customer".to_owned()));
        let router = Router::new().route("/", post(handler)).route_layer(layer);
        let request = Request::post("/").header("idempotency-key", "7d3c6ee4").body(Body::empty());
        assert_eq!(router.oneshot(request.unwrap()).await.unwrap().status(), 200);
    })
    .await;
}

#[distributed_lock(key = "payment", once = LONG, replay, fingerprint = none, detach, locks = locks)]
async fn pay(locks: LockManager, charges: Arc<AtomicU32>) -> Result<u32, LockError> {
    Ok(charge(&charges).await)
}

on_every_store!(replay_records_a_result_after_a_failed_check);
async fn replay_records_a_result_after_a_failed_check(store: Fixture) {
    assert_one_charge(store, async |locks, charges| assert_eq!(pay(locks, charges).await.unwrap(), 1)).await;
}
