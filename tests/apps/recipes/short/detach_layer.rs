use std::time::Duration;

use axum::{BoxError, Router, error_handling::HandleErrorLayer, http::StatusCode};
use distlock::{DetachLayer, LockManager};
use tower::{ServiceBuilder, limit::GlobalConcurrencyLimitLayer};

/// `router` already has your other middleware, so that it runs in the request's task.
fn detach(router: Router, locks: LockManager) -> Router {
    let layers = ServiceBuilder::new()
        .layer(HandleErrorLayer::new(async |_: BoxError| StatusCode::SERVICE_UNAVAILABLE))
        .timeout(Duration::from_secs(10))
        .layer(DetachLayer::new(locks))
        .load_shed()
        .layer(GlobalConcurrencyLimitLayer::new(100));
    router.layer(layers)
}
