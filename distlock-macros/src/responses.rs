//! Rejects `once` on a function that returns an HTTP response whose status distlock cannot read. The type would otherwise pass
//! for a plain value, and a 503 would be recorded as completed.

use syn::{Error, GenericArgument, PathArguments, Result, Type};

use crate::bindings::mentions;

/// Checks the function's return type. The check is syntactic, so a type alias bypasses it.
///
/// # Errors
/// Reports a response type outside the `Err` of a `Result`.
pub(crate) fn reject(output: &Type, has_web_feature: bool) -> Result<()> {
    let value = ok_type(output).unwrap_or(output);
    // tonic's `Response<T>` has no status, and axum's `Response` needs no type argument.
    let is_axum_response = matches!(value, Type::Path(ty)
        if ty.path.segments.last().is_some_and(|last| last.ident == "Response" && last.arguments.is_empty()));
    let names = ["StatusCode", "HttpResponse", "IntoResponse", "Responder", "Redirect"];
    let is_response = is_axum_response || names.iter().any(|name| mentions(value, name));
    let is_client_response = mentions(value, "reqwest") && mentions(value, "Response");
    if !is_client_response && (has_web_feature || !is_response) {
        return Ok(());
    }
    let message = "`once` cannot tell whether this response is a success; add `done_if`, a function or closure that \
         returns `true` for a success; or, only for a response of axum or actix-web, and not of a client such as \
         reqwest, run `cargo add distlock --features axum` or `--features actix-web`, so that `once` reads its status";
    Err(Error::new_spanned(value, message))
}

/// Returns the `T` of `Result<T, E>`, or of an alias such as `ApiResult<T>`.
pub(crate) fn ok_type(ty: &Type) -> Option<&Type> {
    let Type::Path(ty) = ty else { return None };
    let last = ty.path.segments.last().filter(|last| last.ident.to_string().ends_with("Result"))?;
    let PathArguments::AngleBracketed(arguments) = &last.arguments else { return None };
    arguments.args.iter().find_map(|argument| match argument {
        GenericArgument::Type(ty) => Some(ty),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_rejected(output: &str) -> bool {
        reject(&syn::parse_str(output).expect("a type"), false).is_err()
    }

    #[test]
    fn a_response_is_rejected() {
        for output in [
            "Result<StatusCode, Error>",
            "Result<(StatusCode, Json<u8>), Error>",
            "ApiResult<axum::response::Response>",
            "Result<impl IntoResponse, Error>",
            "actix_web::Result<HttpResponse>",
            "impl Responder",
            "Result<Redirect, Error>",
        ] {
            assert!(is_rejected(output), "{output}");
        }
    }

    #[test]
    fn reqwests_response_needs_done_if_with_or_without_a_web_feature() {
        let output = syn::parse_str("Result<reqwest::Response>").expect("a type");
        for has_web_feature in [false, true] {
            let message = reject(&output, has_web_feature).expect_err("a response").to_string();
            let (before_feature, _) = message.split_once("axum").expect("the feature");
            assert!(before_feature.contains("`done_if`"), "{message}");
        }
    }

    #[test]
    fn other_values_and_errors_with_a_status_are_accepted() {
        for output in
            ["Result<Json<u8>, StatusCode>", "Result<Response<Reply>, Status>", "Result<(), Response>"]
        {
            assert!(!is_rejected(output), "{output}");
        }
    }
}
