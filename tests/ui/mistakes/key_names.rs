//! Undefined names in the key or the function body.

use distlock::{LockError, distributed_lock};

const TENANT: &str = "acme";

mod config {
    pub const REGION: &str = "eu";

    pub struct Shop;
}

#[distributed_lock(key = "{TENNANT}:{order_id}")]
async fn constant(order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

macro_rules! locked {
    ($name:ident) => {
        #[distributed_lock(key = "{TENNANT}:{order_id}")]
        async fn $name(order_id: u64) -> Result<u64, LockError> {
            Ok(order_id)
        }
    };
}

locked!(constant_in_a_macro);

#[distributed_lock(key = "{config::REGOIN}:{order_id}")]
async fn constant_of_a_module(order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

#[distributed_lock(key = "{Regoin::NAME}:{order_id}")]
async fn constant_of_a_type(order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

#[distributed_lock(key = "{config::Shpo::NAME}:{order_id}")]
async fn constant_of_a_type_of_a_module(order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

#[distributed_lock(key = "shard:{shards[PRIMRY]}")]
async fn index(shards: &[u16]) -> Result<usize, LockError> {
    Ok(shards.len())
}

#[distributed_lock(key = "{prices[order]}")]
async fn index_like_an_argument(prices: Vec<u64>, order_: usize) -> Result<u64, LockError> {
    Ok(prices[order_])
}

#[distributed_lock(key = "k", ttl = 30)]
async fn names_of_the_expansion() -> Result<bool, LockError> {
    Ok(guard.is_open() && manager.is_open() && key.len() == 1)
}

/// rustc must not suggest `distributed_lock` for these names, as it does for a `doc(alias)` of the attribute.
#[distributed_lock(key = "k")]
async fn undefined_guards() -> Result<bool, LockError> {
    Ok(lock.key() == lease.key())
}
