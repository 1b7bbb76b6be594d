use std::time::Duration;

use actix_web::{
    body::MessageBody,
    dev::{ServiceRequest, ServiceResponse},
    error::ErrorInternalServerError,
    middleware::Next,
    rt::{spawn, time::timeout},
};

/// Install with `.wrap(middleware::from_fn(detach))`, after your other middleware.
async fn detach<B: MessageBody + 'static>(request: ServiceRequest, next: Next<B>) -> actix_web::Result<ServiceResponse<B>> {
    match spawn(timeout(Duration::from_secs(300), async move { next.call(request).await })).await {
        Ok(Ok(response)) => response,
        _ => Err(ErrorInternalServerError("the request has timed out or panicked")),
    }
}
