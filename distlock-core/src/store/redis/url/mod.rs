//! Parses the URL of a Redis store.
//!
//! - `parameters` parses the query string.
//! - `open` reads the URLs that are passed to `RedisStore::open` and `ClusterStore::open`.
//! - `servers` parses the hosts and builds the stores.

use crate::store::{
    factory::StoreFactory,
    overrides::{Accepts, Overrides},
    redis::settings::RedisSettings,
    url::{OpenError, host, needs_feature, stray},
};

mod open;
mod parameters;
mod servers;

use parameters::Parameters;
pub(crate) use servers::single_server;

/// What a URL's scheme selects.
#[derive(Clone, Copy)]
struct Scheme {
    kind: Kind,
    has_tls: bool,
}

/// The kind of deployment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A single server, over TCP.
    Server,
    /// A single server, over a Unix socket.
    Socket,
    /// Redlock, on several independent servers.
    Quorum,
    /// A primary that is discovered through sentinels.
    Sentinel,
    /// Redis Cluster, discovered through seed nodes.
    Cluster,
}

impl Scheme {
    /// Looks up a Redis scheme by its lowercase name.
    fn of(name: &str) -> Self {
        let (kind, has_tls) = match name {
            "rediss" | "valkeys" => (Kind::Server, true),
            "unix" | "redis+unix" => (Kind::Socket, false),
            "redis-cluster" => (Kind::Cluster, false),
            "rediss-cluster" => (Kind::Cluster, true),
            "redlock" => (Kind::Quorum, false),
            "redlocks" => (Kind::Quorum, true),
            "redis-sentinel" => (Kind::Sentinel, false),
            "rediss-sentinel" => (Kind::Sentinel, true),
            _ => (Kind::Server, false),
        };
        Self { kind, has_tls }
    }

    fn accepts(self) -> Accepts {
        Accepts {
            login: true,
            #[cfg(feature = "postgres")]
            password_callback: false,
            failover_delay: self.kind.has_one_server(),
            replicas: self.kind != Kind::Quorum,
            restart_delay: self.kind == Kind::Quorum,
            tls: self.has_tls,
            sentinel_tls: self.kind == Kind::Sentinel,
        }
    }
}

impl Kind {
    /// Returns whether all locks live on a single primary.
    fn has_one_server(self) -> bool {
        matches!(self, Self::Server | Self::Socket | Self::Sentinel)
    }
}

/// A parsed Redis URL.
struct RedisUrl {
    scheme: Scheme,
    /// The name of the scheme, in lowercase.
    name: String,
    /// The part between `://` and `?`.
    location: String,
    parameters: Parameters,
}

/// Parses the part of a URL after `scheme://`, and merges its settings into `builder`.
pub(in crate::store) fn parse(
    scheme: &str,
    rest: &str,
    builder: &mut Overrides,
) -> Result<StoreFactory<RedisSettings>, OpenError> {
    let (written, name) = (scheme, scheme.to_ascii_lowercase());
    let scheme = Scheme::of(&name);
    if scheme.has_tls && cfg!(not(feature = "tls")) {
        return Err(needs_feature(&format!("{written}://"), "tls").into());
    }
    let (login, after_login) = split_login(rest);
    let (location, query) = stray::split_query(after_login)?;
    if rest.contains('#') {
        return Err(
            "the URL contains `#`, which starts a fragment; remove it if it starts a comment, or encode it as \
             `%23` in a password or parameter (`#insecure` is not supported because it accepts any certificate; \
             pass the server's CA to `.tls(..)` instead)"
                .into(),
        );
    }
    if scheme.kind != Kind::Socket {
        check_hosts(rest)?;
    }
    let parameters = Parameters::parse(query, scheme, &name, builder)?;
    let url = RedisUrl { scheme, name, location: format!("{login}{location}"), parameters };
    Ok(StoreFactory::new(scheme.accepts(), |settings| url.open_servers(settings)))
}

/// Splits off `user:password@`, including the `@`.
pub(in crate::store) fn split_login(rest: &str) -> (&str, &str) {
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    rest.split_at(authority.rfind('@').map_or(0, |at| at + 1))
}

/// Checks the part after `://` for the fields of a connection string, an unbracketed IPv6 address, and a `/` or `?`
/// inside the credentials.
fn check_hosts(rest: &str) -> Result<(), String> {
    let (hosts, more) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    if more.contains('@') {
        return Err("the URL contains `@` after `/` or `?`; in a password, encode `/` as `%2F` and `?` as \
                    `%3F` or use `.password(..)`; in a parameter, encode `@` as `%40`"
            .to_owned());
    }
    let hosts = hosts.rsplit('@').next().unwrap_or_default();
    host::check(hosts)?;
    check_last_port(rest)?;
    let has_colons = |host: &str| host.rsplit(']').next().unwrap_or_default().matches(':').count() > 1;
    if hosts.split(',').any(has_colons) {
        return Err("a host in the URL contains more than one `:`; put an IPv6 address in brackets, as in \
                    `redis://[::1]:6379`"
            .to_owned());
    }
    Ok(())
}

/// Checks the part after `://` for a URL in place of a port. Its `/` ends the list of hosts, so that port is the last.
fn check_last_port(rest: &str) -> Result<(), String> {
    let hosts = rest.split(['/', '?']).next().unwrap_or_default();
    let last = hosts.rsplit(['@', ',', ']']).next().unwrap_or_default();
    last.split_once(':').map_or(Ok(()), |(_, port)| host::reject_kubernetes_port(port, "REDIS"))
}
