use std::time::Duration;

use axum::{BoxError, Router, error_handling::HandleErrorLayer, http::StatusCode, routing::get};
use distlock::{DetachLayer, LockManager};
use tower::{ServiceBuilder, limit::GlobalConcurrencyLimitLayer};
use tower_http::{cors::CorsLayer, limit::RequestBodyLimitLayer};
use tower_http::{timeout::RequestBodyTimeoutLayer, trace::TraceLayer};

const TIMEOUT: Duration = Duration::from_secs(10);

/// `api` already has your other middleware, so that it runs in the request's task.
fn detach(api: Router, locks: LockManager, cors: CorsLayer) -> Router {
    let layers = ServiceBuilder::new()
        .layer(HandleErrorLayer::new(async |_: BoxError| StatusCode::SERVICE_UNAVAILABLE))
        // Responds to the client, but lets locked work finish.
        .timeout(TIMEOUT)
        .layer(DetachLayer::new(locks))
        // Also counts abandoned requests, so that they cannot pile up during a stall.
        .load_shed()
        .layer(GlobalConcurrencyLimitLayer::new(100))
        .layer(RequestBodyLimitLayer::new(2 << 20))
        // Frees the key of a client that goes silent in the middle of its body.
        .layer(RequestBodyTimeoutLayer::new(TIMEOUT));
    api.layer(layers)
        // These still work when the limit is reached.
        .route("/health", get(async || "ok"))
        .layer(cors)
        .layer(TraceLayer::new_for_http())
}
