use std::{io, sync::Arc, time::Duration};

use distlock::{FencingToken, LockGuard, LockManager};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const HOUR: Duration = Duration::from_secs(3600);
/// Both requests of a step must fit into the grace period of `drain`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

async fn lead(locks: LockManager) -> Result<(), BoxError> {
    Ok(locks.lock("relay").max_hold(HOUR).election().run(relay).await?)
}

async fn relay(lease: Arc<LockGuard>, stop: CancellationToken) -> Result<(), BoxError> {
    // Load shared state here, because other instances may have led since the last term.
    let mut position = timeout(REQUEST_TIMEOUT, load_position()).await??;
    while !stop.is_cancelled() {
        position = timeout(REQUEST_TIMEOUT, publish_batch(position)).await??;
        timeout(REQUEST_TIMEOUT, save_position(position, lease.fencing_token())).await??;
        // Wrap every wait for work in `run_until_cancelled`, but never the work itself.
        stop.run_until_cancelled(wait_for_work()).await;
    }
    Ok(())
}
