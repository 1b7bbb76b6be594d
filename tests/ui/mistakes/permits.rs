//! Invalid `permits` values, and arguments that conflict with `permits`.

use distlock::distributed_lock;

#[distributed_lock(key = "k", permits = 0)]
async fn none() {}

#[distributed_lock(key = "k", permits = 10_001)]
async fn too_many() {}

#[distributed_lock(key = "k", permits = "5")]
async fn text() {}

#[distributed_lock(key = "k", permits = limit)]
async fn another_type(limit: u64) -> Result<(), distlock::LockError> {
    Ok(())
}

#[distributed_lock(key = "k", permits = 5, fenced)]
async fn fenced() {}

#[distributed_lock(key = "k", permits = 5, wait = 1, fair = false)]
async fn unfair() {}

fn main() {}
