//! What the function returns if its body has not run to its end, and where rustc complains if its return type
//! has no such value.

use proc_macro2::TokenStream;
use quote::quote_spanned;
use syn::{Expr, parse_quote, spanned::Spanned};

use crate::{
    body::named,
    function::{Function, inferred},
    hygiene::{at, placed},
};

/// The value of a call that fails with `error`, a `LockError`, and has no `on_error`.
pub(crate) fn error(function: &Function, private: &TokenStream) -> TokenStream {
    quote_spanned!(at(function.output_span)=> #private::FromLockError::from_lock_error(__error))
}

/// The value of a call that is skipped because its key is busy.
pub(crate) fn skipped(function: &Function, private: &TokenStream) -> TokenStream {
    quote_spanned!(at(function.output_span)=> #private::Skip::skipped())
}

/// A handler whose return type is known to be the function's, so that rustc complains in the handler if it is
/// another.
pub(crate) fn handler(private: &TokenStream, handler: &Expr, function: &Function) -> TokenStream {
    let place = at(handler.span());
    let private = placed(private, handler.span());
    let output = match &function.output {
        None => parse_quote!(()),
        Some(output) => named(output).unwrap_or_else(inferred),
    };
    // A function may also return `!`, which becomes every type when it is called.
    let closure = match handler {
        Expr::Path(path) => quote_spanned!(place=> |__error| #path(__error)),
        other => quote_spanned!(place=> #other),
    };
    quote_spanned!(place=> #private::handler::<#output, _>(#closure))
}
