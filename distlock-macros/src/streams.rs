//! Rejects functions that return a stream or accept a WebSocket, because either would run after the lock is released.

use syn::{
    Error, FnArg, Path, Result, Signature, TraitBound, TypePath,
    visit::{self, Visit},
};

use crate::bindings::mentions;

/// Checks that the return type contains no stream. The check is syntactic, so a type alias bypasses it.
///
/// # Errors
/// Reports the first stream in the return type.
pub(crate) fn reject(signature: &Signature) -> Result<()> {
    let mut find = FindStream(None);
    find.visit_return_type(&signature.output);
    let message = "a locked function cannot return a stream, because the stream would be consumed after \
         the lock is released; lock the function that consumes it instead; if consuming it needs \
         no lock, return a type alias: `type Items = BoxStream<..>`";
    find.0.map_or(Ok(()), |path| Err(Error::new_spanned(path, message)))
}

/// Checks that a handler with `respond` does not take axum's `WebSocketUpgrade`.
///
/// # Errors
/// Reports the first such argument.
pub(crate) fn reject_web_socket(signature: &Signature) -> Result<()> {
    let upgrade = signature.inputs.iter().find_map(|input| match input {
        FnArg::Typed(input) if mentions(&input.ty, "WebSocketUpgrade") => Some(&input.ty),
        _ => None,
    });
    let message = "a handler with `respond` cannot take a `WebSocketUpgrade`, because the socket would run \
         after the lock is released; acquire a guard in the handler and move it into `on_upgrade`, as in \
         \"Streams and WebSockets\" in `distlock::guide::locks`";
    upgrade.map_or(Ok(()), |ty| Err(Error::new_spanned(ty, message)))
}

/// A visitor that records the first stream type.
struct FindStream<'ast>(Option<&'ast Path>);

impl<'ast> FindStream<'ast> {
    fn check(&mut self, path: &'ast Path, streams: &[&str]) {
        if path.segments.last().is_some_and(|last| streams.iter().any(|stream| last.ident == stream)) {
            self.0.get_or_insert(path);
        }
    }
}

impl<'ast> Visit<'ast> for FindStream<'ast> {
    /// Matches `impl Stream<Item = u64>` and `dyn Stream`.
    fn visit_trait_bound(&mut self, bound: &'ast TraitBound) {
        self.check(&bound.path, &["Stream"]);
        visit::visit_trait_bound(self, bound);
    }

    /// Matches well-known stream types. Requiring generic arguments avoids matching a user's type with the
    /// same name.
    fn visit_type_path(&mut self, ty: &'ast TypePath) {
        if ty.path.segments.last().is_some_and(|last| !last.arguments.is_empty()) {
            self.check(&ty.path, &["BoxStream", "LocalBoxStream", "Sse"]);
        }
        visit::visit_type_path(self, ty);
    }
}
