//! Assertions, timeouts and test keys shared by all checks.

use std::{fmt::Debug, future::Future, time::Duration};

use distlock_core::{Key, OwnerToken, StoreError};

/// The TTL for leases that should not expire during a check.
pub(crate) const TTL: Duration = Duration::from_secs(20);

/// The timeout for a single store operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Asserts a rule of the contract. On failure, panics with the rule and with what was observed.
#[track_caller]
pub(crate) fn claim(holds: bool, sentence: &str, seen: impl Debug) {
    assert!(holds, "the store violates the `Store` contract: \"{sentence}\" Observed: {seen:?}");
}

/// Awaits a store operation, and panics if it fails or times out.
pub(crate) async fn complete<T>(operation: &str, future: impl Future<Output = Result<T, StoreError>>) -> T {
    match tokio::time::timeout(OPERATION_TIMEOUT, future).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => panic!("{operation} failed ({:?}): {error}", error.kind()),
        Err(elapsed) => panic!("{operation} did not complete within {OPERATION_TIMEOUT:?} ({elapsed})"),
    }
}

/// Generates keys with a random prefix, so that runs do not interfere with each other.
pub(crate) struct Keys {
    prefix: String,
}

impl Keys {
    pub(crate) fn new() -> Self {
        let mut text = [0; OwnerToken::MAX_BYTES];
        // This token is only a source of randomness. Its last characters are random.
        let letters = &OwnerToken::random().encode(&mut text)[24..36];
        Self { prefix: format!("store-tests-{letters}:") }
    }

    pub(crate) fn key(&self, name: &str) -> Key {
        Key::new("lock", &format!("{}{name}", self.prefix)).expect("a key within the limits")
    }
}
