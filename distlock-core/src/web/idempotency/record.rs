//! Which of the handler's responses are recorded.

use std::fmt;

use http::{Extensions, HeaderMap, StatusCode, response::Parts};

use super::body::Buffered;
use crate::web::grpc;

/// Returns whether a retry should get this status again. This is the default of `record_if`.
///
/// Headers are not in the fingerprint, so a recorded rejection of a header would also be replayed to the
/// corrected request.
pub(super) fn is_final(status: StatusCode) -> bool {
    let is_about_credentials = matches!(status.as_u16(), 401 | 403 | 407);
    let is_about_headers = matches!(status.as_u16(), 406 | 411 | 412 | 415 | 426 | 428 | 431);
    let is_about_routing = matches!(status.as_u16(), 307 | 308 | 404 | 405 | 421);
    let is_transient = matches!(status.as_u16(), 408 | 409 | 423 | 425 | 429 | 500..);
    !(is_about_credentials || is_about_headers || is_about_routing || is_transient)
}

/// The default of `record_response_if`.
pub(super) fn is_final_response(response: &HandlerResponse<'_>) -> bool {
    // A gRPC status is a trailer, unless the call failed before its first message.
    !grpc::is_transient_failure(response.headers())
        && !response.trailers().is_some_and(grpc::is_transient_failure)
}

/// A handler's response, as the condition of
/// [`IdempotencyLayer::record_response_if`](crate::IdempotencyLayer::record_response_if) sees it.
#[derive(Clone, Copy)]
pub struct HandlerResponse<'a> {
    pub(super) head: &'a Parts,
    /// `None` if the body was not read to its end.
    pub(super) body: Option<&'a Buffered>,
}

impl<'a> HandlerResponse<'a> {
    /// Returns the HTTP status.
    pub fn status(&self) -> StatusCode {
        self.head.status
    }

    /// Returns the headers.
    pub fn headers(&self) -> &'a HeaderMap {
        &self.head.headers
    }

    /// Returns the extensions, in which a handler can mark a response without the client seeing the mark.
    pub fn extensions(&self) -> &'a Extensions {
        &self.head.extensions
    }

    /// Returns the whole body, or `None` if the body is [too
    /// large](crate::IdempotencyLayer::max_response_bytes), is [still
    /// streaming](crate::IdempotencyLayer::response_body_timeout), or has failed.
    pub fn body(&self) -> Option<&'a [u8]> {
        self.body.map(Buffered::data)
    }

    /// Returns the trailers, or `None` if there are none or the [`body`](Self::body) is `None`.
    pub fn trailers(&self) -> Option<&'a HeaderMap> {
        self.body?.trailers()
    }
}

impl fmt::Debug for HandlerResponse<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The headers and the body may contain secrets.
        f.debug_struct("HandlerResponse").field("status", &self.status()).finish_non_exhaustive()
    }
}
