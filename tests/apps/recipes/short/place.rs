use std::collections::HashMap;

use distlock::{LockError, distributed_lock};

#[derive(serde::Serialize)]
struct Order {
    cents: u64,
    metadata: HashMap<String, String>,
}

#[distributed_lock(
    key = "order:{user}:{idempotency_key}",
    once = "24h",
    replay,
    fingerprint = order,
    detach,
    max_hold = "1m",
)]
async fn place(
    user: u64,
    idempotency_key: String,
    order: Order,
) -> Result<u64, LockError> {
    Ok(submit(order).await)
}
