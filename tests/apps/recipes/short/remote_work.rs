use std::time::Duration;

use distlock::distributed_lock;
use tokio::time::timeout;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

// The partner allows four transcodes at a time, and each takes up to 45 s.
#[distributed_lock(key = "video:{id}", detach, max_hold = "2m")]
#[distributed_lock(key = "transcoder", permits = 4, ttl = "2m", wait = "1m", lock_delay = "45s")]
async fn transcode(id: u64) -> Result<(), BoxError> {
    distlock::fail_if_draining()?;
    timeout(Duration::from_secs(45), request_transcode(id)).await?
}
