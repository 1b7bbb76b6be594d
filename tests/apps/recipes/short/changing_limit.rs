use std::sync::atomic::{AtomicUsize, Ordering};

use distlock::{LockError, distributed_lock};

/// Store the new value here whenever your configuration changes.
static LIMIT: AtomicUsize = AtomicUsize::new(200);

#[distributed_lock(key = "provider", permits = LIMIT.load(Ordering::Relaxed), wait = "30s")]
async fn call_provider(request: impl Future<Output = ()>) -> Result<(), LockError> {
    request.await;
    Ok(())
}
