//! Return types that cannot represent a lock error or a skipped call.

use std::fmt::Display;

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "k")]
async fn unit() {}

#[distributed_lock(key = "k")]
async fn impl_trait() -> impl Display {
    1
}

#[distributed_lock(key = "k")]
async fn error_without_from() -> Result<u64, String> {
    Ok(1)
}

#[distributed_lock(key = "k")]
async fn generic_error_without_from<E>() -> Result<u64, E> {
    Ok(1)
}

#[distributed_lock(key = "k", on_busy = skip)]
async fn unit_if_busy() {}

#[distributed_lock(key = "k", on_busy = skip)]
async fn option_if_busy() -> Option<u64> {
    None
}

#[distributed_lock(key = "k", on_busy = skip)]
async fn result_if_busy() -> Result<u64, LockError> {
    Ok(1)
}

enum ApiError {
    Lock(LockError),
}

#[distributed_lock(key = "k")]
async fn variant_without_from() -> Result<u64, ApiError> {
    Ok(1)
}

struct Receipt;

#[distributed_lock(key = "k", once = "1d", replay, fingerprint = none, detach = false)]
async fn result_that_cannot_be_kept() -> Result<Receipt, LockError> {
    Ok(Receipt)
}

#[distributed_lock(key = "k", once = "1d", replay, fingerprint = none, on_error = |_| 1, detach = false)]
async fn return_type_that_cannot_be_kept() -> u64 {
    1
}

#[distributed_lock(key = "k", once = "1d", replay, fingerprint = none, detach = false)]
async fn json_cannot_be_kept() -> Result<axum::Json<u64>, LockError> {
    Ok(axum::Json(1))
}

#[distributed_lock(key = "k", once = "1d", replay, fingerprint = none, on_error = axum::response::IntoResponse::into_response, detach = false)]
async fn response_cannot_be_kept() -> axum::response::Response {
    axum::response::Response::default()
}
