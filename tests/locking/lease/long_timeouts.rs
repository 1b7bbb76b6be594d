//! Clients for tests that are not about timeouts. A busy machine can exceed the default timeouts.

use std::time::Duration;

use distlock::{LockError, LockManager, LockManagerBuilder, RedisStore};
use redis::AsyncConnectionConfig;

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn builder(url: &str) -> LockManagerBuilder {
    LockManager::builder().url(url).connect_timeout(TIMEOUT).response_timeout(TIMEOUT)
}

pub(crate) async fn connect(url: &str) -> Result<LockManager, LockError> {
    builder(url).connect().await
}

/// Opens a store at a URL that has no parameters.
pub(crate) fn open(url: &str) -> Result<RedisStore, LockError> {
    RedisStore::open(&format!("{url}?connect_timeout={0}s&response_timeout={0}s", TIMEOUT.as_secs()))
}

/// Returns the settings for a connection that a test opens with redis-rs.
pub(crate) fn config() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new().set_connection_timeout(Some(TIMEOUT)).set_response_timeout(Some(TIMEOUT))
}
