//! Which of the handler's responses are recorded.

use std::fmt;

use http::{Extensions, HeaderMap, StatusCode, response::Parts};

use super::body::Buffered;
use crate::web::{
    grpc,
    status::{is_final_status, is_payment_challenge},
};

/// The default of `record_if`.
pub(super) fn is_final(status: StatusCode) -> bool {
    is_final_status(status.as_u16())
}

/// The default of `record_response_if`.
pub(super) fn is_final_response(response: &HandlerResponse<'_>) -> bool {
    // A gRPC status is a trailer, unless the call failed before its first message.
    !grpc::is_transient_failure(response.headers())
        && !response.trailers().is_some_and(grpc::is_transient_failure)
        && !is_payment_challenge(response.status().as_u16(), |name| response.headers().contains_key(name))
        && !has_payment_challenge_in_body(response)
}

/// Version 1 of x402 has no header in its challenge.
fn has_payment_challenge_in_body(response: &HandlerResponse<'_>) -> bool {
    let text = || str::from_utf8(response.body()?).ok();
    response.status() == StatusCode::PAYMENT_REQUIRED
        && text().is_some_and(|text| text.contains("\"x402Version\""))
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
