//! Items that cannot be locked, and functions that would do work outside the lock.

use std::{marker::PhantomData, pin::Pin};

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "k")]
struct Order;

#[distributed_lock(key = "k")]
impl Order {}

#[distributed_lock(key = "k")]
trait Empty {}

trait Service {
    type Future: Future;

    #[distributed_lock(key = "k")]
    async fn without_a_body(&self) -> Result<(), LockError>;

    fn call(&mut self, id: u64) -> Self::Future;
}

impl Service for Order {
    type Future = Pin<Box<dyn Future<Output = Result<u64, LockError>> + Send>>;

    async fn without_a_body(&self) -> Result<(), LockError> {
        Ok(())
    }

    #[distributed_lock(key = "order:{id}")]
    fn call(&mut self, id: u64) -> Self::Future {
        Box::pin(async move { Ok(id) })
    }
}

#[distributed_lock(key = "k")]
const fn constant() {}

#[distributed_lock(key = "k")]
fn plain() {}

#[tokio::main]
#[distributed_lock(key = "k")]
async fn under_tokio_main() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k")]
fn statements_before_the_block() -> impl Future<Output = Result<(), LockError>> {
    println!("unlocked");
    async { Ok(()) }
}

#[distributed_lock(key = "k")]
fn without_a_block() -> impl Future<Output = Result<(), LockError>> {
    charge()
}

async fn charge() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k")]
fn in_two_boxes() -> Box<Pin<Box<dyn Future<Output = Result<(), LockError>>>>> {
    Box::new(Box::pin(async move { Ok(()) }))
}

#[distributed_lock(key = "k")]
async fn never() -> ! {
    loop {}
}

trait Stream {}
struct Orders;
impl Stream for Orders {}
struct Sse<S>(S);
struct BoxStream<'a, T>(PhantomData<&'a T>);
type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

#[distributed_lock(key = "k")]
async fn stream() -> Result<impl Stream, LockError> {
    Ok(Orders)
}

#[distributed_lock(key = "k")]
fn stream_of_a_plain_function() -> impl Stream {
    Orders
}

#[distributed_lock(key = "k")]
async fn server_sent_events() -> Result<Sse<Orders>, LockError> {
    Ok(Sse(Orders))
}

#[distributed_lock(key = "k")]
fn boxed_stream() -> BoxFuture<'static, Result<BoxStream<'static, u64>, LockError>> {
    Box::pin(async move { Ok(BoxStream(PhantomData)) })
}

#[distributed_lock(key = "order:{id}", wait = "1s")]
#[distributed_lock(key = "order:{id}")]
async fn one_key_in_two_locks(id: u64) -> Result<u64, LockError> {
    Ok(id)
}
