//! Invalid values for `locks`.

use std::sync::{Arc, OnceLock};

use distlock::{LockError, LockManager, distributed_lock};

struct App {
    locks: LockManager,
}

#[distributed_lock(key = "k", locks = app)]
async fn state(app: Arc<App>) -> Result<(), LockError> {
    Ok(())
}

static LOCKS: OnceLock<LockManager> = OnceLock::new();

#[distributed_lock(key = "k", locks = LOCKS)]
async fn once() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "k", locks = "redis://localhost")]
async fn url() -> Result<(), LockError> {
    Ok(())
}
