//! The rustdoc's examples of idempotency keys, with a client that retries.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::{
    Extension, Json, Router,
    body::Body,
    extract::Request,
    http::StatusCode,
    response::{IntoResponse, Redirect, Response},
    routing::post,
};
use distlock::{IdempotencyLayer, LockManager};
use serde_json::json;
use tokio::time::{sleep, timeout};
use tower::ServiceExt;

use super::other_service;

const IDEMPOTENCY_LAYER: &str = include_str!("../../../distlock-core/src/web/idempotency/mod.rs");
const REPLAY: &str = include_str!("../../../distlock-core/src/replay/request.rs");

/// Runs the code, and fails unless the rustdoc in `source` has the same code.
macro_rules! example {
    ($source:expr => $($code:tt)*) => {
        assert_documented($source, stringify!($($code)*));
        $($code)*
    };
}

/// Ignores whitespace and the example's comments, as `stringify!` does.
fn assert_documented(source: &str, code: &str) {
    let docs = source.lines().filter_map(|line| line.trim().strip_prefix("/// "));
    let docs: String = docs.filter(|line| !line.starts_with("//")).flat_map(str::split_whitespace).collect();
    assert!(docs.contains(&code.split_whitespace().collect::<String>()), "the rustdoc lacks:\n{code}");
}

fn new_layer() -> IdempotencyLayer {
    IdempotencyLayer::new(LockManager::in_memory(), |_| Some("7".to_owned()))
}

/// Sends three requests with one idempotency key, and returns the number of orders.
///
/// The first request gets `rejection`, and places no order. Each later run of the handler places one, and responds with `placed`.
async fn count_orders(
    layer: IdempotencyLayer,
    rejection: fn() -> Response,
    placed: fn() -> Response,
) -> usize {
    let (runs, orders) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&orders);
    let handler = move || async move {
        if runs.fetch_add(1, SeqCst) == 0 {
            return rejection();
        }
        counter.fetch_add(1, SeqCst);
        placed()
    };
    let app = Router::new().route("/orders", post(handler)).route_layer(layer);
    for _ in 0..3 {
        let request = Request::post("/orders").header("idempotency-key", "a").body(Body::empty()).unwrap();
        app.clone().oneshot(request).await.unwrap();
    }
    orders.load(SeqCst)
}

#[tokio::test(start_paused = true)]
#[expect(clippy::items_after_statements, reason = "the example defines a type")]
async fn record_response_if_orders_once_if_graphql_reports_an_error_after_the_commit() {
    let layer = new_layer();
    example! { IDEMPOTENCY_LAYER =>
        #[derive(Clone)]
        struct NothingWritten;

        let layer = layer.record_response_if(|response| response.extensions().get::<NothingWritten>().is_none());
    }
    let rejection = || (Extension(NothingWritten), Json(json!({ "errors": ["try later"] }))).into_response();
    let placed = || Json(json!({ "data": { "order": 1 }, "errors": ["no delivery date"] })).into_response();
    assert_eq!(count_orders(layer, rejection, placed).await, 1);

    let has_errors = |body: &[u8]| String::from_utf8_lossy(body).contains("errors");
    let control = new_layer().record_response_if(move |response| !response.body().is_some_and(has_errors));
    assert_eq!(count_orders(control, rejection, placed).await, 2);
}

#[tokio::test(start_paused = true)]
async fn record_if_orders_once_if_the_handler_redirects() {
    let rejection = || StatusCode::UNPROCESSABLE_ENTITY.into_response();
    let redirect = || Redirect::to("/orders/1").into_response();
    for placed in [redirect, || StatusCode::FOUND.into_response(), || StatusCode::CREATED.into_response()] {
        let layer = new_layer();
        example! { IDEMPOTENCY_LAYER =>
            let layer = layer.record_if(|status| matches!(status.as_u16(), 200..=303));
        }
        assert_eq!(count_orders(layer, rejection, placed).await, 1);
    }

    let control = new_layer().record_if(|status| status.is_success());
    assert_eq!(count_orders(control, rejection, redirect).await, 2);
}

#[tokio::test(start_paused = true)]
async fn replay_charges_once_if_the_client_times_out_and_retries() {
    /// The example only formats its result. Here, that first sends a slow request to the payment provider.
    macro_rules! format {
        ($text:literal) => {{
            other_service::request().await;
            std::format!($text)
        }};
    }
    example! { REPLAY =>
        let manager = distlock::LockManager::in_memory();
        let day = Duration::from_secs(24 * 60 * 60);
        let charge = async |cents: u64| {
            let request = manager.lock("payment:7:abc").once(day).max_hold(Duration::from_secs(60));
            let work = async move { Ok::<_, std::io::Error>(format!("charged {cents}")) };
            let task = tokio::spawn(request.replay().fingerprint(&cents).run_once(work));
            task.await.expect("the charge does not panic")
        };
    }
    let second = Duration::from_secs(1);
    assert!(timeout(second, charge(500)).await.is_err(), "the provider was not slow");
    for _ in 0..other_service::LATENCY.as_secs() {
        let _ = timeout(second, charge(500)).await;
        sleep(second).await;
    }
    let retry = charge(500).await.unwrap().unwrap();
    assert_eq!(other_service::counts().received, 1);
    assert!(retry.replayed);
    assert_eq!(retry.value, "charged 500");
}
