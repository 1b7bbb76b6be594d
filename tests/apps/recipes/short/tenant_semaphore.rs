use std::time::Duration;

use distlock::distributed_lock;
use tokio::time::timeout;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

// `max_hold` is just above the inner `wait` plus the timeout.
#[distributed_lock(key = "provider:{tenant}", permits = 5, ttl = 20, wait = "10s", detach, max_hold = "20s", guard = lock)]
#[distributed_lock(key = "provider", permits = 20, ttl = 20, wait = "10s")]
async fn call_provider(tenant: String, request: String) -> Result<String, BoxError> {
    println!("using connection {} of {tenant}", lock.permit());
    timeout(Duration::from_secs(8), send(request)).await?
}
