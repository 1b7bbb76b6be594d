use std::time::Duration;

use distlock::distributed_lock;
use tokio::time::timeout;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

// At most five concurrent requests, across all instances. `max_hold` is just above the timeout.
#[distributed_lock(key = "provider", permits = 5, ttl = 20, wait = "10s", detach, max_hold = "10s")]
async fn call_provider(request: String) -> Result<String, BoxError> {
    timeout(Duration::from_secs(8), send(request)).await?
}
