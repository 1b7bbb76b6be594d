use distlock::{LockError, distributed_lock};

#[distributed_lock(
    key = "payment:{user}:{idempotency_key}",
    wait = "10s",
    once = "24h",
    replay = "{cents}",
    detach,
    max_hold = "1m",
)]
async fn charge(
    user: u64,
    idempotency_key: String,
    cents: u64,
) -> Result<String, LockError> {
    Ok(charge_card(user, &idempotency_key, cents).await)
}
