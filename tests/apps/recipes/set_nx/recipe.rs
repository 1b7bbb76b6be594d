use distlock::{LockError, LockManager, distributed_lock};

/// Call this at startup, and pass the manager to `distlock::set_default`.
async fn connect(redis_url: &str) -> Result<LockManager, LockError> {
    // The default namespace would put `lock:` in front of every key.
    LockManager::builder().url(redis_url).namespace("").connect().await
}

/// Your old code for the Redis key, unchanged.
fn payment_key(shop: &str, id: u64) -> String {
    format!("LOCK_{shop}_pay_{id}")
}

#[distributed_lock(key = payment_key(shop, id), ttl = "30s")]
async fn capture(shop: &str, id: u64, charge: impl Future<Output = ()>) -> Result<(), LockError> {
    charge.await; // the work that was between your `SET NX` and your release
    Ok(())
}
