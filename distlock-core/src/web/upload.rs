//! Makes a cancelled gRPC upload fail behind `DetachLayer`.
//!
//! tonic reports a cancelled request stream as complete, and relies on the server to drop the method. A detached method
//! would commit the partial upload instead. hyper hid the cancellation too before 1.10, so the manifest requires that version.

use std::{
    fmt::Display,
    pin::Pin,
    task::{Context, Poll},
};

use http_body::{Body, Frame, SizeHint};

/// A request body that `DetachLayer` can wrap without changing its type, which the inner service may depend on.
///
/// A blanket impl would also accept tonic's body without the `tonic` feature, and could not protect its uploads.
#[diagnostic::on_unimplemented(
    message = "`DetachLayer` does not support the request body `{Self}`",
    label = "needs the body type of axum, or that of tonic with distlock's `tonic` feature",
    note = "on tonic's server, enable distlock's `tonic` feature",
    note = "for another body type, add `.map_request(|request| request.map(axum::body::Body::new))` outside the layer"
)]
pub trait DetachableBody: Send + 'static {
    /// Returns a body whose cancellation is an error for a gRPC method.
    #[must_use]
    fn fail_if_cancelled(self) -> Self;
}

impl DetachableBody for axum_core::body::Body {
    fn fail_if_cancelled(self) -> Self {
        Self::new(OpaqueErrors(self))
    }
}

#[cfg(feature = "tonic")]
impl DetachableBody for tonic::body::Body {
    fn fail_if_cancelled(self) -> Self {
        Self::new(OpaqueErrors(self))
    }
}

/// Passes on only the message of an error, because tonic recognises a cancellation by the error's type and sources.
struct OpaqueErrors<B>(B);

impl<B: Body<Error: Display> + Unpin> Body for OpaqueErrors<B> {
    type Data = B::Data;
    type Error = String;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, String>>> {
        Pin::new(&mut self.0).poll_frame(cx).map_err(|error| error.to_string())
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
