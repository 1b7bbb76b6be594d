use distlock::{HolderKind, LockError, LockManager};

async fn force_unlock(locks: &LockManager, key: &str) -> Result<bool, LockError> {
    match locks.inspect(key).await? {
        Some(holder) if holder.kind != HolderKind::Done => locks.break_lock(&holder).await,
        _ => Ok(false),
    }
}
