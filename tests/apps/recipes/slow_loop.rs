//! The loop over `buffer_unordered` in `docs/waiting.md`, whose body is slower than the TTL.

use std::time::Duration;

use distlock::LockManager;
use tokio::time::sleep;

include!("short/slow_loop.rs");

thread_local! {
    static LOCKS: LockManager = LockManager::in_memory();
}

#[distributed_lock(key = "order:{id}", locks = LOCKS.with(LockManager::clone), max_hold = "30s")]
async fn ship(id: u64) -> Result<u64, LockError> {
    sleep(Duration::from_secs(id)).await;
    Ok(id)
}

async fn print_label(_id: u64) {
    sleep(Duration::from_secs(60)).await;
}

#[tokio::test(start_paused = true)]
async fn spawned_calls_finish_while_the_loop_is_busy() {
    ship_all((1..=20).collect()).await.unwrap();
}
