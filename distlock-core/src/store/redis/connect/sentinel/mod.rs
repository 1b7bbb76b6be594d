//! Finds the primary of a service through Redis Sentinel.
//!
//! # Discovery
//! All sentinels are queried concurrently, and the server with the most votes wins. One sentinel alone is
//! not trusted, because it reports the old primary if it is partitioned from the others or has not seen a
//! failover yet. A tie is an error, because an old primary that has just returned also passes the check of its role.
//!
//! # Failover
//! Each connection subscribes to `+switch-master` on every sentinel. An event is only a hint to query all
//! sentinels again. If another server then wins or ties, the connection is discarded. This handles an old
//! primary that is partitioned from the sentinels but still reachable from this process. An event can be late
//! or missing, so a rejected command, such as that primary's `NOREPLICAS`, is a hint too. A healthy primary
//! can also reject commands, so that hint needs a majority of all sentinels.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use redis::{ErrorKind, PushInfo, PushKind, RedisError};
use tokio::{
    sync::{Notify, mpsc::unbounded_channel},
    task::AbortHandle,
    time::{Instant, sleep, timeout_at},
};

use super::{
    super::errors::{classify, error_text},
    ConnectOptions,
    aliases::group_by_server,
    endpoint::{Endpoint, HostPort},
};
#[cfg(feature = "credentials")]
use crate::store::redis::settings::Security;
use crate::{
    store::redis::settings::RedisSettings,
    types::error::{StoreError, StoreErrorKind},
    util::{backoff::Backoff, sync::AtomicBool, sys},
};

mod voters;

/// Distant sentinels get half of the connect timeout to outvote a near one, within these limits.
const MIN_MAJORITY_WAIT: Duration = Duration::from_millis(200);
const MAX_MAJORITY_WAIT: Duration = Duration::from_secs(2);
/// The minimum time between the votes that rejected commands start.
const REJECTION_VOTE_INTERVAL: Duration = Duration::from_secs(1);

/// The sentinels of one service.
pub(super) struct Sentinels {
    service: String,
    /// The sentinels that the URL lists.
    all: Vec<Sentinel>,
    /// The settings for connecting to a sentinel.
    settings: RedisSettings,
    /// How long to wait for the sentinels to respond.
    max_wait: Duration,
    /// How to connect to the servers that the sentinels report.
    servers: Endpoint,
    server_settings: Arc<RedisSettings>,
    /// Whether the sentinels have ever reported a primary, which proves that the service's name is right.
    has_found_primary: AtomicBool,
}

struct Sentinel {
    options: ConnectOptions,
    endpoint: Endpoint,
}

/// The handle of the task that watches for a failover on behalf of one connection. Dropping it aborts the
/// task.
pub(super) struct SwitchListener {
    task: AbortHandle,
    pub(super) rejected: Arc<Notify>,
}

impl Drop for SwitchListener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Sentinels {
    pub(super) fn new(
        service: &str,
        endpoints: &[Endpoint],
        servers: &Endpoint,
        server_settings: &Arc<RedisSettings>,
    ) -> Self {
        let settings = &**server_settings;
        // The credentials provider is for the Redis server, not for the sentinels.
        #[cfg(feature = "credentials")]
        let settings = &RedisSettings {
            security: Security { credentials: None, ..settings.security.clone() },
            ..settings.clone()
        };
        Self {
            service: service.to_owned(),
            all: endpoints.iter().map(|endpoint| Sentinel::new(endpoint.clone(), settings)).collect(),
            settings: settings.clone(),
            max_wait: settings.common.connect_timeout,
            servers: servers.clone(),
            server_settings: Arc::clone(server_settings),
            has_found_primary: AtomicBool::new(false),
        }
    }

    /// Returns the primary that the most sentinels report.
    ///
    /// # Errors
    /// Fails if no sentinel reports a primary, or if several servers have the most votes.
    pub(super) async fn primary(&self) -> Result<HostPort, StoreError> {
        let winners = self.vote().await?;
        let addresses: Vec<_> = winners.iter().filter_map(|addresses| addresses.first()).collect();
        if let [primary] = addresses[..] {
            self.has_found_primary.store(true, Relaxed);
            return Ok(primary.clone());
        }
        let tied: Vec<_> = addresses.iter().map(|(host, port)| format!("{host}:{port}")).collect();
        let detail = format!(
            "the sentinels disagree about the primary of `{}`: {} have the same number of votes; if this outlasts \
             a failover, check that all sentinels are running and can reach each other",
            self.service,
            tied.join(" and ")
        );
        Err(StoreError::new(StoreErrorKind::Unreachable, detail))
    }

    /// Returns the votes of each server that has the most, as the reported addresses.
    ///
    /// If there is no majority in time, the votes received so far decide.
    ///
    /// # Errors
    /// Fails if no sentinel reports a primary. The message lists the error of each sentinel.
    async fn vote(&self) -> Result<Vec<Vec<HostPort>>, StoreError> {
        let is_known = self.has_found_primary.load(Relaxed);
        // Each vote opens new connections on purpose. Kept ones can go silent, which removes their sentinels from the vote,
        // so a stale sentinel could win and a key could get two holders. Behind a load balancer, a kept connection would
        // also stay with a stale sentinel.
        let mut requests: FuturesUnordered<_> =
            self.all.iter().map(|sentinel| sentinel.primary_of(&self.service, is_known)).collect();
        let (mut named, mut failed) = (Vec::new(), Vec::new());
        let majority_wait = majority_wait(self.max_wait);
        let started = Instant::now();
        let deadline = started + self.max_wait;
        let mut until = deadline;
        while let Ok(Some(reply)) = timeout_at(until, requests.next()).await {
            match reply {
                Ok(host_port) => {
                    named.push(host_port);
                    // If the first vote was slow too, the others still get some time after it.
                    until = until.min((started + majority_wait).max(Instant::now() + MIN_MAJORITY_WAIT));
                }
                Err(error) => failed.push(error),
            }
            if named.last().is_some_and(|host_port| votes(&named, host_port) * 2 > self.all.len()) {
                break;
            }
        }
        // This address wins even if all other votes are for one server.
        if let Some(winner) = named.iter().find(|host_port| votes(&named, host_port) * 2 > named.len()) {
            return Ok(vec![vec![winner.clone(); votes(&named, winner)]]);
        }
        if named.is_empty() {
            return Err(self.no_primary_error(&failed));
        }
        // A server that hangs must leave time to connect to the winner.
        let now = Instant::now();
        let until = now + MAX_MAJORITY_WAIT.min(deadline.saturating_duration_since(now) / 2);
        let mut servers = group_by_server(named, &self.servers, &self.server_settings, until).await;
        let most = servers.iter().map(Vec::len).max();
        servers.retain(|votes| Some(votes.len()) == most);
        Ok(servers)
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
        } else if failed.is_empty() || failed.iter().any(|error| error.kind() == StoreErrorKind::TimedOut) {
            reasons.push(StoreError::IS_IT_RUNNING.to_owned());
        }
        let detail =
            format!("no sentinel reported the primary of `{}`: {}", self.service, reasons.join("; "));
        let causes = failed.iter().chain(&slow_lookup);
        StoreError::combined(kind.unwrap_or(StoreErrorKind::Unreachable), detail, causes)
    }

    /// Spawns a task on the current runtime that calls `switched` when a server other than `known` wins or
    /// ties a vote.
    pub(super) fn on_switch(
        self: &Arc<Self>,
        known: HostPort,
        switched: impl FnOnce() + Send + 'static,
    ) -> SwitchListener {
        let rejected = Arc::new(Notify::new());
        let (sentinels, rejections) = (Arc::clone(self), Arc::clone(&rejected));
        let task = sys::spawn_here(async move {
            let events = sentinels.all.iter().map(|sentinel| sentinels.wait_for_switch(sentinel, &known));
            let mut events: FuturesUnordered<_> = events.collect();
            let after_rejection = async {
                rejections.notified().await;
                while !sentinels.has_switched(&known, sentinels.all.len() / 2 + 1).await {
                    sleep(REJECTION_VOTE_INTERVAL).await;
                    rejections.notified().await;
                }
            };
            tokio::select! {
                biased;
                _ = events.next() => {}
                () = after_rejection => {}
            }
            switched();
        });
        SwitchListener { task: task.abort_handle(), rejected }
    }

    /// Returns whether a server other than `known` wins or ties a vote, with at least `min_votes`.
    async fn has_switched(&self, known: &HostPort, min_votes: usize) -> bool {
        let winners = self.vote().await.unwrap_or_default();
        winners.iter().any(|votes| votes.len() >= min_votes && !votes.contains(known))
    }

    /// Queries all sentinels after each event from `sentinel`, and returns once a server other than `known`
    /// wins or ties.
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
                    if self.has_switched(known, 1).await {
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
    fn new(endpoint: Endpoint, settings: &RedisSettings) -> Self {
        Self { options: endpoint.connect_options(settings), endpoint }
    }

    /// Queries this sentinel for the address of the primary. `is_known` says that the service is known to exist.
    async fn primary_of(&self, service: &str, is_known: bool) -> Result<HostPort, StoreError> {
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
                // Several sentinels can share one name, and the next connection may reach one that has the service.
                let kind = if is_known { StoreErrorKind::Unavailable } else { StoreErrorKind::Unfit };
                Err(StoreError::new(kind, detail))
            }
            Err(error) => Err(classify_sentinel_error(error)),
        }
        .map_err(|error| error.at(&self.endpoint.address))
    }
}

fn majority_wait(connect_timeout: Duration) -> Duration {
    (connect_timeout / 2).clamp(MIN_MAJORITY_WAIT, MAX_MAJORITY_WAIT)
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
    } else if error.is_timeout() {
        // The error of the whole vote gives the advice, once for all sentinels.
        StoreError::timed_out()
    } else {
        classify(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_a_majority_is_half_of_the_connect_timeout_within_limits() {
        let waits = [300, 1000, 20_000].map(|ms| majority_wait(Duration::from_millis(ms)).as_millis());
        assert_eq!(waits, [200, 500, 2000]);
    }
}
