//! Rotating credentials: a manager's provider, and which of its logins have recently worked or failed.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::stream::BoxStream;
use redis::{BasicAuth, RedisResult, StreamingCredentialsProvider};
use tokio::time::Instant;

use crate::util::sync::Mutex;

/// The current login, followed by each later one.
pub(super) type Logins = BoxStream<'static, RedisResult<BasicAuth>>;

/// A credentials provider that is shared by all connections of a manager. Each connection subscribes to it.
#[derive(Clone)]
pub(crate) struct Credentials {
    provider: Arc<dyn StreamingCredentialsProvider>,
    pub(super) history: Arc<Mutex<LoginHistory>>,
}

impl Credentials {
    pub(crate) fn new(provider: impl StreamingCredentialsProvider + 'static) -> Self {
        Self { provider: Arc::new(provider), history: Arc::default() }
    }

    pub(super) fn subscribe(&self) -> Logins {
        self.provider.subscribe()
    }
}

/// The latest results of logging in, on any connection.
#[derive(Default)]
pub(super) struct LoginHistory {
    /// The last two logins that any server has accepted, the latest first. The older one is for servers that lag behind.
    accepted: Vec<BasicAuth>,
    /// The latest failed test on each server, by address.
    failed: HashMap<String, (BasicAuth, Instant)>,
}

impl LoginHistory {
    pub(super) fn on_accepted(&mut self, login: BasicAuth) {
        let previous = self.fallback_for(&login);
        self.accepted = [login].into_iter().chain(previous).collect();
    }

    /// Returns the latest accepted login other than this one.
    pub(super) fn fallback_for(&self, login: &BasicAuth) -> Option<BasicAuth> {
        self.accepted.iter().find(|accepted| !is_same(accepted, login)).cloned()
    }

    /// Records a failed test, and returns the [time since the previous one](Self::since_failure).
    pub(super) fn on_failed(&mut self, address: &str, login: &BasicAuth, now: Instant) -> Option<Duration> {
        let since_previous = self.since_failure(address, login, now);
        self.failed.insert(address.to_owned(), (login.clone(), now));
        since_previous
    }

    /// Returns how long ago this login has failed a test on this server, if it has.
    pub(super) fn since_failure(&self, address: &str, login: &BasicAuth, now: Instant) -> Option<Duration> {
        let (failed, at) = self.failed.get(address)?;
        is_same(failed, login).then(|| now.saturating_duration_since(*at))
    }
}

pub(super) fn is_same(one: &BasicAuth, other: &BasicAuth) -> bool {
    one.username() == other.username() && one.password() == other.password()
}
