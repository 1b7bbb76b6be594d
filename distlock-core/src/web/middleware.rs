//! What the tower layers have in common.

use std::{mem, time::Duration};

use axum_core::response::{IntoResponse, Response};
use http::{StatusCode, header::CONTENT_TYPE};

use super::problem::{Problem, document};

/// How long a request may run in a separate task, where its client's timeout cannot cancel it.
pub(super) const DEFAULT_HANDLER_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The status, the name of the problem type, and the message for a request that exceeded that time.
pub(super) const HANDLER_CANCELLED: (u16, &str, &str) = (
    500,
    "handler-cancelled",
    "this request was cancelled before it finished; it may or may not have taken effect",
);

/// Takes the service that `poll_ready` was called on, and leaves a clone, which may not be ready.
pub(super) fn take_ready<S: Clone>(service: &mut S) -> S {
    let clone = service.clone();
    mem::replace(service, clone)
}

/// Builds a layer's own error response. `name` is the name of the problem type.
pub(super) fn problem_response(status: u16, name: &str, detail: &str) -> Response {
    let body = document(status, Some(name), detail, None);
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    (status, [(CONTENT_TYPE, Problem::CONTENT_TYPE)], body).into_response()
}
