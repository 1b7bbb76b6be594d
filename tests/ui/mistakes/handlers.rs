//! Invalid `on_busy` and `on_error` handlers: plain values, wrong types, and moved arguments.

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "k", on_busy = log)]
async fn log() {}

#[distributed_lock(key = "k", on_error = skip)]
async fn skip() {}

#[distributed_lock(key = "k", on_busy = "skip")]
async fn text() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", on_busy = 0)]
async fn number() -> Result<u64, LockError> {
    Ok(0)
}

#[distributed_lock(key = "k", on_busy = None)]
async fn none() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", on_busy = Err(ApiError::busy()))]
async fn error() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", on_error = panic!("no lock"))]
async fn panics() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", on_busy = async |_| Ok(()))]
async fn async_closure() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", on_error = |error| async move { Err(error) })]
async fn async_block() -> Result<(), LockError> {
    Ok(())
}

struct Order {
    id: String,
}

struct ApiError {
    order: String,
    source: Option<LockError>,
}

impl ApiError {
    fn busy() -> Self {
        Self { order: String::new(), source: None }
    }
}

impl From<LockError> for ApiError {
    fn from(error: LockError) -> Self {
        Self { order: String::new(), source: Some(error) }
    }
}

#[distributed_lock(key = "k", on_busy = ApiError::busy())]
async fn value_of_a_call() -> Result<(), ApiError> {
    Ok(())
}

#[distributed_lock(key = "k", on_busy = |_| 0_u8)]
async fn busy_type() -> Result<u64, LockError> {
    Ok(0)
}

#[distributed_lock(key = "k", on_error = |error| error.to_string())]
async fn error_type() -> Result<u64, LockError> {
    Ok(0)
}

#[distributed_lock(key = "k", on_error = failed)]
async fn type_of_a_path() -> Result<u64, LockError> {
    Ok(0)
}

fn failed(error: LockError) -> String {
    error.to_string()
}

#[distributed_lock(key = "k", on_error = || Ok(0))]
async fn no_argument() -> Result<u64, LockError> {
    Ok(0)
}

struct Till {
    sold: u64,
}

impl Till {
    #[distributed_lock(key = "till", on_error = |error| Err(format!("{error}, sold {}", self.sold)))]
    async fn borrows_self(&mut self) -> Result<(), String> {
        self.sold += 1;
        Ok(())
    }
}

#[distributed_lock(
    key = "order:{order.id}",
    on_error = |error| Err(ApiError { order: order.id.clone(), source: Some(error) }),
)]
async fn borrows_what_the_body_uses_up(order: Order) -> Result<Order, ApiError> {
    Ok(order)
}

#[distributed_lock(
    key = "order:{order.id}",
    on_error = move |error| Err(ApiError { order: order.id, source: Some(error) }),
)]
async fn moves_a_field(order: Order) -> Result<Order, ApiError> {
    Ok(order)
}

#[distributed_lock(key = "order:{order.id}", on_error = handler_for(&order))]
async fn expression_keeps_a_borrow(order: Order) -> Result<Order, String> {
    Ok(order)
}

fn handler_for(order: &Order) -> impl FnOnce(LockError) -> Result<Order, String> {
    move |error| Err(format!("{error} {}", order.id))
}
