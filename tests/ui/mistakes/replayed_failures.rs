//! Return types that need `done_if` even with `replay`.

use std::collections::HashMap;

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use distlock::{LockError, distributed_lock};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

#[derive(Serialize, Deserialize)]
struct Receipt;

#[derive(Serialize, Deserialize)]
struct Reply(u16);

impl IntoResponse for Reply {
    fn into_response(self) -> Response {
        StatusCode::from_u16(self.0).unwrap().into_response()
    }
}

#[distributed_lock(key = "k", once = "1d", detach, replay, fingerprint = none)]
async fn flag() -> Result<bool, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach, replay, fingerprint = none)]
async fn result_inside_ok() -> Result<Result<Receipt, String>, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach, replay, fingerprint = none)]
async fn list_of_results() -> Result<Vec<Result<Receipt, String>>, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach, replay, fingerprint = none)]
async fn map_of_results() -> Result<HashMap<u32, Result<Receipt, String>>, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach, replay, fingerprint = none)]
async fn list_of_pairs() -> Result<Vec<(Result<Receipt, String>, u32)>, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach, replay, fingerprint = none)]
async fn custom_response() -> Result<Reply, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach = false, replay, fingerprint = none)]
async fn generic<T: Serialize + DeserializeOwned>(value: T) -> Result<T, LockError> {
    Ok(value)
}

#[distributed_lock(key = "outer", once = "1d", detach, replay, fingerprint = none)]
#[distributed_lock(key = "inner", once = "1d")]
async fn only_the_outer_attribute_replays() -> Result<Receipt, LockError> {
    Ok(Receipt)
}

#[distributed_lock(key = "outer", once = "1d", detach)]
#[distributed_lock(key = "inner", once = "1d", replay, fingerprint = none)]
async fn only_the_inner_attribute_replays() -> Result<Receipt, LockError> {
    Ok(Receipt)
}
