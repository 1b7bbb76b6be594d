//! "A rate limit" in `docs/locks.md` advises making the rate limit the last of several attributes.

use std::time::Duration;

use distlock::{LockError, LockManager, distributed_lock, with_manager};
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// The first three calls occupy every connection for a while. Returns when the call has started.
async fn send(number: usize) -> Result<Instant, LockError> {
    let started = Instant::now();
    sleep(if number < 3 { 2 * SECOND } else { SECOND / 100 }).await;
    Ok(started)
}

#[distributed_lock(key = "sms", permits = 10, at_least = "1s", wait = "20s")]
#[distributed_lock(key = "connections", permits = 3, wait = "20s")]
async fn rate_limit_first(number: usize) -> Result<Instant, LockError> {
    send(number).await
}

#[distributed_lock(key = "connections", permits = 3, wait = "20s")]
#[distributed_lock(key = "sms", permits = 10, at_least = "1s", wait = "20s")]
async fn rate_limit_last(number: usize) -> Result<Instant, LockError> {
    send(number).await
}

async fn most_starts_in_a_second(call: impl AsyncFn(usize) -> Result<Instant, LockError>) -> usize {
    let calls = try_join_all((0..50).map(|number| call(number)));
    let starts = with_manager(LockManager::in_memory(), calls).await.unwrap();
    let in_second_from =
        |from: &Instant| starts.iter().filter(|at| (*from..*from + SECOND).contains(at)).count();
    starts.iter().map(in_second_from).max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn only_the_last_attribute_limits_the_rate() {
    assert!(most_starts_in_a_second(rate_limit_first).await > 10);
    assert_eq!(most_starts_in_a_second(rate_limit_last).await, 10);
}
