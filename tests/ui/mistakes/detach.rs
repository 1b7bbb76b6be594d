//! Functions that cannot be detached.

use std::{borrow::Cow, rc::Rc};

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "order:{id}", detach)]
async fn borrowed(id: &str, note: Option<&str>, name: Cow<'_, str>) -> Result<(), LockError> {
    Ok(())
}

struct Orders;

impl Orders {
    #[distributed_lock(key = "orders", detach)]
    async fn method(&self) -> Result<(), LockError> {
        Ok(())
    }
}

#[distributed_lock(key = "outer")]
#[distributed_lock(key = "inner", detach)]
async fn below_another_lock() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", detach = wanted)]
async fn computed(wanted: bool) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", detach)]
async fn not_send(count: Rc<u8>) -> Result<u8, LockError> {
    Ok(*count)
}

#[distributed_lock(key = "k", detach)]
async fn only_the_body_is_not_send() -> Result<String, LockError> {
    let count = Rc::new(1);
    tokio::task::yield_now().await;
    Ok(count.to_string())
}

#[distributed_lock(key = "k", once = "1h")]
async fn once_without_a_choice() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "outer")]
#[distributed_lock(key = "inner", once = "1h")]
async fn once_below_without_a_choice() -> Result<(), LockError> {
    Ok(())
}

/// Stands in for tonic, which only a feature adds.
mod tonic {
    pub struct Request<T>(pub T);
    pub struct Streaming<T>(pub T);
}

#[distributed_lock(key = "import", detach)]
async fn upload(rows: tonic::Request<tonic::Streaming<u64>>) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "import", detach = false)]
async fn upload_that_is_not_detached(rows: tonic::Streaming<u64>) -> Result<(), LockError> {
    Ok(())
}

struct Streaming;

#[distributed_lock(key = "player", detach)]
async fn not_an_upload(state: Option<Streaming>) -> Result<(), LockError> {
    Ok(())
}
