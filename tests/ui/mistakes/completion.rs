//! Invalid uses of `done_if` and `on_done`.

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "k", done_if = Result::is_ok, on_done = skip)]
async fn without_once() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", once = "1d", done_if = true, detach = false)]
async fn not_a_predicate() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", once = "1d", on_done = log)]
async fn wrong_keyword() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", once = "1d", on_done = skip, detach = false)]
async fn nothing_to_return() -> Result<u8, LockError> {
    Ok(1)
}
