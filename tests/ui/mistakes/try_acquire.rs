//! Both functions continue without the lock if the key is busy. Only the deprecation warns about that.

use distlock::{LockError, LockManager};

pub async fn question_mark(locks: &LockManager) -> Result<(), LockError> {
    let _guard = locks.lock("job").try_acquire().await?;
    Ok(())
}

pub async fn if_let_ok(locks: &LockManager) {
    if let Ok(_guard) = locks.lock("job").try_acquire().await {}
}
