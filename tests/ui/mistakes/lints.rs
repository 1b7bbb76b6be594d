//! Lints still fire in locked functions. They need a separate file, because any other error suppresses them.

#![deny(async_fn_in_trait, dead_code, unused_mut, unused_variables)]

use distlock::{LockError, distributed_lock};

pub trait Service {
    #[distributed_lock(key = "k:{order_id}")]
    async fn in_public_trait(&self, order_id: u64) -> Result<u64, LockError> {
        Ok(order_id)
    }
}

#[distributed_lock(key = "k:{order_id}")]
pub async fn unused_argument(order_id: u64, note: String) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k:{order_id}")]
pub async fn unused_mut(mut order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

#[distributed_lock(key = "k:{id}")]
async fn unused_function(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

pub struct Reports;

impl Reports {
    fn unused_method(&self) {}

    #[distributed_lock(key = "reports")]
    async fn unused_method_under_a_lock(&self) -> Result<(), LockError> {
        Ok(())
    }
}

#[distributed_lock(key = "account:{from}", guard = lock)]
#[distributed_lock(key = "account:{to}", guard = lock)]
pub async fn guard_of_both_locks(from: u64, to: u64) -> Result<bool, LockError> {
    Ok(from != to && lock.is_held())
}
