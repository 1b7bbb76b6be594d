use distlock::{HolderKind, LockError, LockManager};

async fn is_locked(locks: &LockManager, key: &str) -> Result<bool, LockError> {
    Ok(locks.inspect_all(key).await?.iter().any(|holder| holder.kind != HolderKind::Done))
}
