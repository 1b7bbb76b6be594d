//! Events and spans of `IdempotencyLayer`.

use std::{future::pending, time::Duration};

use axum::{Router, body::Body, extract::Request, routing::post};
use distlock::{IdempotencyKey, IdempotencyLayer, LockManager};
use tower::ServiceExt;
use tracing::{Instrument, Level, info_span};

use super::{recorder::Recorder, run_paused};

/// Sends a request for each path, with the same caller and key.
fn send(paths: &[&str]) {
    run_paused(async {
        let layer = IdempotencyLayer::new(LockManager::in_memory(), |_| Some("secret-caller".to_owned()));
        let router = Router::new()
            .route("/hangs", post(pending::<()>))
            .route("/large", post(async || "too large"))
            .route_layer(layer.max_response_bytes(1).handler_timeout(Duration::from_secs(7)));
        for path in paths {
            let request = Request::post(*path).header("idempotency-key", "secret-key").body(Body::empty());
            router.clone().oneshot(request.unwrap()).instrument(info_span!("request")).await.unwrap();
        }
    });
}

#[test]
fn a_timeout_is_reported_in_the_span_of_its_request() {
    let (recorder, _guard) = Recorder::start();
    send(&["/hangs"]);
    let timeouts = recorder.events("idempotent handler timed out and was cancelled; a retry runs it again");
    let [timeout] = &timeouts[..] else { panic!("one event") };
    assert_eq!((timeout.level, timeout.field("timeout")), (Level::WARN, "7.0"));
    assert_eq!(timeout.field("key"), IdempotencyKey::new("secret-caller", "secret-key").lock_key());
    assert_eq!(timeout.field("template"), "idempotency:{hash}");
    assert_eq!(timeout.parent.as_deref(), Some("request"));
}

#[test]
fn a_response_that_is_not_stored_is_reported_without_the_caller_or_the_key() {
    let (recorder, _guard) = Recorder::start();
    send(&["/large", "/large"]);
    let [error] = &recorder.events("idempotency layer responded with an error")[..] else {
        panic!("one event")
    };
    assert_eq!(
        (error.level, error.field("status"), error.field("problem")),
        (Level::DEBUG, "409", "already-done")
    );
    let events = recorder.take();
    let warnings = events.iter().filter(|event| event.level == Level::WARN);
    let reasons: Vec<_> = warnings.map(|event| event.field("reason")).collect();
    assert_eq!(
        reasons,
        ["the response body is larger than `max_response_bytes`", "the response was not stored"]
    );
    assert!(!format!("{events:?}").contains("secret"), "{events:?}");
}
