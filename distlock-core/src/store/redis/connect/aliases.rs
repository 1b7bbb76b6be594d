//! Finds out which of the addresses that sentinels report belong to one server.
//!
//! One sentinel may report a name and another an IP address, and a server can have several IP addresses. `INFO` has a
//! `run_id`, but the ACL need not allow `INFO`. So one random key is set with `NX` through every address, each time to
//! another value. Two addresses that read the same value back lead to the same server.
//!
//! Names are also looked up, which works where the key cannot be written, or TLS only accepts one of the addresses.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::{join, join_all};
use redis::RedisResult;
use tokio::time::{Instant, timeout_at};

use super::{
    super::keys,
    endpoint::{Endpoint, HostPort},
};
use crate::{
    store::{redis::settings::RedisSettings, resolver},
    util::sys,
};

/// Longer than a comparison can take.
const MARK_TTL: Duration = Duration::from_secs(3);

/// Groups the reported addresses by server, with those that worked first. `endpoint` has the servers' credentials
/// and TLS settings.
///
/// Two addresses count as different servers unless they are found to be the same before `deadline`.
pub(super) async fn group_by_server(
    reported: Vec<HostPort>,
    endpoint: &Endpoint,
    settings: &RedisSettings,
    deadline: Instant,
) -> Vec<Vec<HostPort>> {
    // Like the key of the preflight check, this cannot be the name of a lock.
    let key = &keys::channel(settings.common.namespace(), format!("vote{}", sys::random_uuid()));
    let identities = reported.into_iter().enumerate().map(|(number, reported)| async move {
        let lookup = resolver::resolve(&reported.0, reported.1, settings.common.connect_timeout);
        let mark = first_mark(endpoint.for_node(&reported), settings, key, number);
        let (resolved, mark) = join(timeout_at(deadline, lookup), timeout_at(deadline, mark)).await;
        let resolved = resolved.ok().and_then(Result::ok).unwrap_or_default();
        Identity { reported, resolved, mark: mark.ok().and_then(Result::ok) }
    });
    let mut identities = join_all(identities).await;
    identities.sort_by_key(|identity| identity.mark.is_none());
    let mut servers: Vec<Vec<Identity>> = Vec::new();
    for identity in identities {
        match servers.iter_mut().find(|known| known.iter().any(|other| other.is_same_server(&identity))) {
            Some(server) => server.push(identity),
            None => servers.push(vec![identity]),
        }
    }
    servers.into_iter().map(|server| server.into_iter().map(|identity| identity.reported).collect()).collect()
}

/// What is known about the server at a reported address.
struct Identity {
    reported: HostPort,
    resolved: Vec<SocketAddr>,
    mark: Option<usize>,
}

impl Identity {
    fn is_same_server(&self, other: &Self) -> bool {
        if let (Some(mark), Some(other_mark)) = (self.mark, other.mark) {
            return mark == other_mark;
        }
        self.reported == other.reported
            || self.resolved.iter().any(|address| other.resolved.contains(address))
    }
}

/// Sets `key` to `mark` unless the key exists, and returns its value.
async fn first_mark(
    server: Endpoint,
    settings: &RedisSettings,
    key: &str,
    mark: usize,
) -> RedisResult<usize> {
    let mut connection = server.connect_options(settings).without_setinfo().connect().await?;
    let mut commands = redis::pipe();
    commands.cmd("SET").arg(key).arg(mark).arg("NX").arg("EX").arg(MARK_TTL.as_secs()).ignore();
    let (first,) = commands.cmd("GET").arg(key).query_async(&mut connection).await?;
    Ok(first)
}
