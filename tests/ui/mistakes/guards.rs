//! An unbound guard releases its lock immediately. rustc warns by default, but the `let _` lint is opt-in.

#![warn(let_underscore_drop)]

use distlock::{LockError, LockManager};

pub async fn no_name(locks: &LockManager) -> Result<(), LockError> {
    locks.lock("k").acquire().await?;
    Ok(())
}

pub async fn underscore(locks: &LockManager) -> Result<(), LockError> {
    let _ = locks.lock("k").acquire().await?;
    Ok(())
}
