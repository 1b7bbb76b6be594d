//! Finds the primary of a service through Redis Sentinel.
//!
//! # Discovery
//! All sentinels are queried concurrently, and the address with the most votes wins. One sentinel alone is
//! not trusted, because it reports the old primary if it is partitioned from the others or has not seen a
//! failover yet. The server's role is also checked before any lease is granted, so a wrong address only costs
//! another attempt.
//!
//! # Failover
//! Each connection subscribes to `+switch-master` on every sentinel. An event is only a hint to query all
//! sentinels again. If the vote then goes to another server, the connection is discarded. This handles an old
//! primary that is partitioned from the sentinels but still reachable from this process.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use redis::{ErrorKind, PushInfo, PushKind, RedisError};
use tokio::{
    sync::mpsc::unbounded_channel,
    task::AbortHandle,
    time::{Instant, sleep, timeout_at},
};

use super::{
    super::errors::{classify, error_text},
    ConnectOptions,
    endpoint::{Endpoint, HostPort},
};
#[cfg(feature = "credentials")]
use crate::store::redis::settings::Security;
use crate::{
    store::redis::settings::RedisSettings,
    types::error::{StoreError, StoreErrorKind},
    util::{backoff::Backoff, sys},
};

/// How long to wait for the other sentinels after the first one has reported a primary.
const GRACE: Duration = Duration::from_millis(200);

/// The sentinels of one service.
pub(super) struct Sentinels {
    service: String,
    all: Vec<Sentinel>,
    /// How long to wait for the sentinels to respond.
    max_wait: Duration,
}

struct Sentinel {
    options: ConnectOptions,
    /// The host and port, for use in messages.
    address: String,
}

/// The handle of the task that watches for a failover on behalf of one connection. Dropping it aborts the
/// task.
pub(super) struct SwitchListener(AbortHandle);

impl Drop for SwitchListener {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Sentinels {
    pub(super) fn new(service: &str, endpoints: &[Endpoint], settings: &RedisSettings) -> Self {
        // The credentials provider is for the Redis server, not for the sentinels.
        #[cfg(feature = "credentials")]
        let settings = &RedisSettings {
            security: Security { credentials: None, ..settings.security.clone() },
            ..settings.clone()
        };
        let all = endpoints.iter().map(|endpoint| Sentinel {
            options: endpoint.connect_options(settings),
            address: endpoint.address.clone(),
        });
        Self { service: service.to_owned(), all: all.collect(), max_wait: settings.common.connect_timeout }
    }

    /// Returns the primary that the most sentinels report.
    ///
    /// If there is no majority within [`GRACE`] of the first vote, the votes received so far decide.
    ///
    /// # Errors
    /// Fails if no sentinel reports a primary. The message lists the error of each sentinel.
    pub(super) async fn primary(&self) -> Result<HostPort, StoreError> {
        let mut requests: FuturesUnordered<_> =
            self.all.iter().map(|sentinel| sentinel.primary_of(&self.service)).collect();
        let (mut named, mut failed) = (Vec::new(), Vec::new());
        let mut until = Instant::now() + self.max_wait;
        while let Ok(Some(reply)) = timeout_at(until, requests.next()).await {
            match reply {
                Ok(host_port) => {
                    named.push(host_port);
                    until = until.min(Instant::now() + GRACE);
                }
                Err(error) => failed.push(error),
            }
            if named.last().is_some_and(|host_port| votes(&named, host_port) * 2 > self.all.len()) {
                break;
            }
        }
        // On a tie, the address that was reported first wins.
        let most = named.iter().rev().max_by_key(|host_port| votes(&named, host_port));
        most.cloned().ok_or_else(|| self.no_primary_error(&failed))
    }

    /// Returns the error for an attempt that has just timed out, if the DNS lookup of a sentinel was slow.
    pub(super) fn slow_lookup(&self) -> Option<StoreError> {
        self.all.iter().find_map(|sentinel| sentinel.options.slow_lookup())
    }

    fn no_primary_error(&self, failed: &[StoreError]) -> StoreError {
        let all_are = |kind: &StoreErrorKind| {
            failed.len() == self.all.len() && failed.iter().all(|error| error.kind() == *kind)
        };
        let kind = [StoreErrorKind::Unfit, StoreErrorKind::Refused].into_iter().find(all_are);
        let mut reasons: Vec<_> = failed.iter().map(ToString::to_string).collect();
        let silent = self.all.len() - failed.len();
        if silent > 0 {
            reasons.push(format!("{silent} did not respond within {:?}", self.max_wait));
        }
        let slow_lookup = self.slow_lookup();
        if let Some(slow_lookup) = &slow_lookup {
            reasons.push(slow_lookup.to_string());
        } else if failed.iter().all(|error| error.kind() == StoreErrorKind::TimedOut) {
            reasons.push(StoreError::IS_IT_RUNNING.to_owned());
        }
        let detail =
            format!("no sentinel reported the primary of `{}`: {}", self.service, reasons.join("; "));
        let causes = failed.iter().chain(&slow_lookup);
        StoreError::combined(kind.unwrap_or(StoreErrorKind::Unreachable), detail, causes)
    }

    /// Spawns a task on the current runtime that calls `switched` when the sentinels vote for a primary other
    /// than `known`.
    pub(super) fn on_switch(
        self: &Arc<Self>,
        known: HostPort,
        switched: impl FnOnce() + Send + 'static,
    ) -> SwitchListener {
        let sentinels = Arc::clone(self);
        let task = sys::spawn_here(async move {
            let events = sentinels.all.iter().map(|sentinel| sentinels.wait_for_switch(sentinel, &known));
            events.collect::<FuturesUnordered<_>>().next().await;
            switched();
        });
        SwitchListener(task.abort_handle())
    }

    /// Queries all sentinels after each event from `sentinel`, and returns once they vote for a primary other
    /// than `known`.
    async fn wait_for_switch(&self, sentinel: &Sentinel, known: &HostPort) {
        let mut delays = Backoff::new(Duration::from_secs(1), Duration::from_secs(30)).with_jitter(0.5);
        loop {
            let (sender, mut events) = unbounded_channel::<PushInfo>();
            if let Ok(mut connection) = sentinel.options.clone().with_push_listener(sender).connect().await
                && connection.subscribe("+switch-master").await.is_ok()
            {
                // Query first, because the primary may have changed before the subscription. An event may
                // also be about another service.
                loop {
                    if self.primary().await.is_ok_and(|primary| primary != *known) {
                        return;
                    }
                    if events.recv().await.is_none_or(|event| event.kind == PushKind::Disconnection) {
                        break;
                    }
                }
            }
            sleep(delays.next_delay()).await;
        }
    }
}

impl Sentinel {
    /// Queries this sentinel for the address of the primary.
    async fn primary_of(&self, service: &str) -> Result<HostPort, StoreError> {
        let reply = async {
            let mut connection = self.options.connect().await?;
            redis::cmd("SENTINEL")
                .arg("GET-MASTER-ADDR-BY-NAME")
                .arg(service)
                .query_async(&mut connection)
                .await
        };
        match reply.await {
            Ok(Some(host_port)) => Ok(host_port),
            Ok(None) => {
                let detail = format!(
                    "this sentinel does not monitor a service named `{service}`; list the names with \
                     `SENTINEL MASTERS`"
                );
                Err(StoreError::new(StoreErrorKind::Unfit, detail))
            }
            Err(error) => Err(classify_sentinel_error(error)),
        }
        .map_err(|error| error.at(&self.address))
    }
}

/// Counts the votes for an address.
fn votes(named: &[HostPort], host_port: &HostPort) -> usize {
    named.iter().filter(|other| *other == host_port).count()
}

/// Like [`classify`], with specific messages for a rejected login and for a server that is not a sentinel.
fn classify_sentinel_error(error: RedisError) -> StoreError {
    let text = error_text(&error);
    if error.kind() == ErrorKind::AuthenticationFailed
        || ["NOAUTH", "WRONGPASS"].iter().any(|code| text.contains(code))
    {
        let detail = "sentinel authentication failed; set the sentinels' credentials with the \
                      `sentinel_user` and `sentinel_pass` URL parameters";
        StoreError::new(StoreErrorKind::Refused, detail)
    } else if text.contains("nknown command") {
        let detail =
            "this server is not a sentinel; list the sentinels in the URL (their default port is 26379)";
        StoreError::new(StoreErrorKind::Unfit, detail)
    } else {
        classify(error)
    }
}
