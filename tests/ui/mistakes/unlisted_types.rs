//! Without `replay`, `once` rejects each return type that is not on its list, however the type is spelled.

use std::process::{ExitStatus, Output};

use distlock::{LockError, distributed_lock};
use reqwest::Response;

type Reply = reqwest::Response;

struct Wrapped(Response);

enum Outcome {
    Sent,
    RetryLater,
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn list_of_results() -> Result<Vec<Result<(), String>>, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn exit_status() -> Result<ExitStatus, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn output() -> Result<Output, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn flag() -> Result<bool, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn own_enum() -> Result<Outcome, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn imported_response() -> Result<Response, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn aliased_response() -> Result<Reply, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn wrapped_response() -> Result<Wrapped, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn list_of_statuses() -> Result<Vec<ExitStatus>, LockError> {
    todo!()
}

#[distributed_lock(key = "k", once = "1d", detach)]
async fn pair() -> Result<(u32, bool), LockError> {
    todo!()
}
