//! The layer's own error responses. Lock errors use [`Problem`].

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use http::{
    HeaderValue,
    header::{RETRY_AFTER, WWW_AUTHENTICATE},
    request::Parts,
};

use super::Settings;
use crate::{
    telemetry::events,
    types::error::LockError,
    web::{
        grpc::Protocol,
        key_header::IdempotencyKeyError,
        middleware::{HANDLER_CANCELLED, problem_response},
    },
};

/// Why the layer responds in place of the handler.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Rejection {
    Unauthenticated,
    Key(IdempotencyKeyError),
    BodyTooLarge,
    BodyTimedOut,
    BodyFailed,
    Overloaded,
    NotStored,
    HandlerCancelled,
}

impl Rejection {
    /// Returns the status, the name of the problem type, and the message for the client. In the message,
    /// `{header}` stands for the name of the key's header.
    fn describe(self) -> (u16, &'static str, &'static str) {
        match self {
            Self::Unauthenticated => (401, "unauthenticated", "this request requires authentication"),
            Self::Key(error @ IdempotencyKeyError::Missing) => (400, "missing-key", error.message()),
            Self::Key(error) => (400, "invalid-key", error.message()),
            Self::BodyTooLarge => (413, "body-too-large", "the request body is too large"),
            Self::BodyTimedOut => (408, "body-timed-out", "the request body did not arrive in time"),
            Self::BodyFailed => (400, "body-failed", "failed to read the request body"),
            Self::Overloaded => (503, "overloaded", "too many requests are in progress; try again later"),
            Self::NotStored => (
                409,
                "already-done",
                "this request was already processed, but its response is not available; do not retry it",
            ),
            Self::HandlerCancelled => HANDLER_CANCELLED,
        }
    }
}

/// Builds the error responses for one request: problem details, or a status if the request is a gRPC call.
#[derive(Clone)]
pub(super) struct ErrorResponder {
    settings: Arc<Settings>,
    protocol: Protocol,
}

impl ErrorResponder {
    pub(super) fn new(settings: &Arc<Settings>, request: &Parts) -> Self {
        Self { settings: Arc::clone(settings), protocol: Protocol::of(&request.headers) }
    }

    pub(super) fn rejection(&self, rejection: Rejection) -> Response {
        let (status, name, detail) = rejection.describe();
        let detail = detail.replace("{header}", self.settings.key_header.as_str());
        events::request_rejected(status, name);
        let mut response = problem_response(status, name, &detail);
        if rejection == Rejection::Overloaded {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(1));
        }
        if rejection == Rejection::Unauthenticated {
            response.headers_mut().insert(WWW_AUTHENTICATE, self.settings.challenge.clone());
        }
        self.protocol.convert(response, &detail)
    }

    pub(super) fn lock_error(&self, error: &LockError) -> Response {
        self.protocol.convert(error.problem().into_response(), error.public_message())
    }
}
