use std::time::Duration;

use distlock::{LockError, LockGuard, LockManager};

const GPUS: usize = 8;
const WAIT: Duration = Duration::from_secs(600);

/// Reserves `count` GPUs, at most `GPUS`, until the guards are dropped. `permit()` is each GPU's number.
async fn reserve_gpus(locks: &LockManager, count: usize) -> Result<Vec<LockGuard>, LockError> {
    let _turn = locks.lock("gpus:turn").wait(WAIT).acquire().await?;
    let mut gpus = Vec::new();
    for _ in 0..count {
        gpus.push(locks.lock("gpus").permits(GPUS).wait(WAIT).acquire().await?);
    }
    Ok(gpus)
}
