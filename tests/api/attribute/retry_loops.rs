//! A call that fails without waiting for anything still yields, so a loop around it can be cancelled.

use std::time::{Duration, Instant};

use distlock::{LockError, distributed_lock};
use serde::{Serialize, Serializer, ser::Error};
use tokio::time::timeout;

use super::with_fresh_manager;

/// A loop that never yields ends after this long, so that its test fails instead of hanging.
const LOOP_LIMIT: Duration = Duration::from_secs(20);

#[distributed_lock(key = key)]
async fn plain(key: &'static str) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = key, detach)]
async fn detached(key: &'static str) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = [key])]
async fn with_keys(key: &'static str) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = key, once = "1h", replay, fingerprint = none, detach = false)]
async fn replayed(key: &'static str) -> Result<(), LockError> {
    Ok(())
}

async fn assert_times_out(
    name: &str,
    call: impl AsyncFn() -> Result<(), LockError>,
    is_expected: fn(&LockError) -> bool,
) {
    let end = Instant::now() + LOOP_LIMIT;
    let calls = async {
        while Instant::now() < end {
            let result = call().await;
            assert!(result.as_ref().is_err_and(is_expected), "{name}: {result:?}");
        }
    };
    assert!(timeout(Duration::from_millis(10), calls).await.is_err(), "the loop of `{name}` never yielded");
}

async fn assert_all_time_out(key: &'static str, is_expected: fn(&LockError) -> bool) {
    assert_times_out("plain", || plain(key), is_expected).await;
    assert_times_out("detached", || detached(key), is_expected).await;
    assert_times_out("with_keys", || with_keys(key), is_expected).await;
    assert_times_out("replayed", || replayed(key), is_expected).await;
}

#[tokio::test]
async fn a_timeout_stops_a_loop_of_calls_without_a_manager() {
    assert_all_time_out("order", |error| matches!(error, LockError::NoManager { .. })).await;
}

#[tokio::test]
async fn a_timeout_stops_a_loop_of_calls_with_an_invalid_key() {
    with_fresh_manager(|_| assert_all_time_out("", |error| matches!(error, LockError::InvalidKey { .. })))
        .await;
}

#[distributed_lock(key = "order", once = "1h", replay, fingerprint = Unserialisable, detach = false)]
async fn with_bad_fingerprint() -> Result<(), LockError> {
    Ok(())
}

struct Unserialisable;

impl Serialize for Unserialisable {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(S::Error::custom("not supported"))
    }
}

#[tokio::test]
async fn a_timeout_stops_a_loop_of_misconfigured_calls() {
    let is_config = |error: &LockError| matches!(error, LockError::Config { .. });
    with_fresh_manager(async |locks| {
        let campaign = async || locks.lock("job").shared().election().campaign().await.map(drop);
        assert_times_out("campaign", campaign, is_config).await;
        assert_times_out("with_bad_fingerprint", with_bad_fingerprint, is_config).await;
    })
    .await;
}
