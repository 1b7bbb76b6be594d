//! Durations that are malformed, out of range or of the wrong type.

use std::time::Duration;

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "k", ttl = true)]
async fn bool() {}

#[distributed_lock(key = "k", ttl = 0.5)]
async fn fraction() {}

#[distributed_lock(key = "k", ttl = 30u64)]
async fn number_with_a_type() {}

#[distributed_lock(key = "k", ttl = 30s)]
async fn unit_without_quotes() {}

#[distributed_lock(key = "k", ttl = 1m 30s)]
async fn two_units_without_quotes() {}

#[distributed_lock(key = "k", wait = 1h30m)]
async fn joined_units_without_quotes() {}

#[distributed_lock(key = "k", ttl = "30")]
async fn no_unit() {}

#[distributed_lock(key = "k", ttl = "30 sek")]
async fn unknown_unit() {}

#[distributed_lock(key = "k", ttl = 0)]
async fn ttl_zero() {}

#[distributed_lock(key = "k", ttl = "5ms")]
async fn ttl_too_short() {}

#[distributed_lock(key = "k", ttl = "400d")]
async fn ttl_too_long() {}

#[distributed_lock(key = "k", ttl = forever)]
async fn ttl_forever() {}

#[distributed_lock(key = "k", wait = "400d")]
async fn wait_too_long() {}

#[distributed_lock(key = "k", wait = "forever")]
async fn wait_forever_in_quotes() {}

#[distributed_lock(key = "k", wait = None)]
async fn wait_none() {}

#[distributed_lock(key = "k", wait = infinite)]
async fn wait_infinite() {}

#[distributed_lock(key = "k", max_hold = "0s")]
async fn max_hold_zero() {}

#[distributed_lock(key = "k", max_hold = forever)]
async fn max_hold_forever() {}

#[distributed_lock(key = "k", at_least = "400d")]
async fn at_least_too_long() {}

#[distributed_lock(key = "k", ttl = "10s", at_least = "11s")]
async fn at_least_above_ttl() {}

const TTL: u64 = 30;

#[distributed_lock(key = "k", ttl = TTL, wait = 5 * 60, at_least = &least, max_hold = -1)]
async fn numbers(least: Duration) -> Result<(), LockError> {
    Ok(())
}

struct Settings {
    max_hold: Option<Duration>,
}

#[distributed_lock(key = "k", max_hold = settings.max_hold)]
async fn option(settings: Settings) -> Result<(), LockError> {
    Ok(())
}
