//! Errors in the function body, which rustc must report at the same location as without the attribute.

use std::{pin::Pin, rc::Rc};

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "k")]
async fn without_value() -> Result<(), LockError> {
    let _done = true;
}

#[distributed_lock(key = "k")]
async fn semicolon() -> Result<u8, LockError> {
    Ok(1);
}

#[distributed_lock(key = "k")]
fn without_value_in_a_future() -> Pin<Box<dyn Future<Output = Result<(), LockError>>>> {
    Box::pin(async move {
        let _done = true;
    })
}

#[distributed_lock(key = "k")]
#[distributed_lock(key = "j")]
async fn without_value_under_two_locks() -> Result<(), LockError> {
    let _done = true;
}

#[distributed_lock(key = "k:{order_id}")]
async fn value_of_another_type(order_id: u64) -> Result<String, LockError> {
    Ok(if order_id == 0 { String::new() } else { order_id })
}

#[distributed_lock(key = "k:{order_id}")]
async fn return_of_another_type(order_id: u64) -> Result<u64, LockError> {
    if order_id == 0 {
        return order_id;
    }
    Ok(order_id)
}

#[distributed_lock(key = "k:{order}")]
async fn used_after_its_move(order: String) -> Result<usize, LockError> {
    drop(order);
    Ok(order.len())
}

#[distributed_lock(key = "k:{order}")]
async fn borrowed_for_too_long(order: String) -> Result<&'static str, LockError> {
    Ok(&order)
}

#[distributed_lock(key = "k:{order}")]
async fn borrow_of_another_argument<'a>(order: &'a str, shop: &str) -> Result<&'a str, LockError> {
    Ok(if order.is_empty() { shop } else { order })
}

#[distributed_lock(key = "k", guard = lock)]
async fn guard_moved_into_a_task() -> Result<(), LockError> {
    tokio::spawn(async move { lock.is_held() });
    Ok(())
}

struct Desk {
    sold: u64,
}

impl Desk {
    #[distributed_lock(key = "desk")]
    fn future_borrows_self(&mut self) -> Pin<Box<dyn Future<Output = Result<u64, LockError>>>> {
        Box::pin(async move {
            self.sold += 1;
            Ok(self.sold)
        })
    }
}

#[distributed_lock(key = "k")]
async fn not_send() -> Result<Rc<u64>, LockError> {
    Ok(Rc::new(1))
}

fn spawn(_: impl Future + Send) {}

fn spawns_what_is_not_send() {
    spawn(not_send());
}
