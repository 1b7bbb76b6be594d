//! Functions that use a guard without declaring it.

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "k")]
pub async fn no_guard() -> Result<String, LockError> {
    Ok(lock.ticket())
}

#[distributed_lock(key = "outer", guard = lock)]
#[distributed_lock(key = "inner")]
pub async fn another_name() -> Result<usize, LockError> {
    Ok(lock.permit() + lease.permit())
}
