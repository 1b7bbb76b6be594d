//! Reads the URLs that are passed to `RedisStore::open` and `ClusterStore::open`.
//!
//! These functions accept any redis-rs URL, which may have parameters for other clients. A parameter that does not
//! apply is therefore a warning here, although it is an error in `connect`.

use super::{
    Kind, Scheme, check_last_port,
    parameters::{Parameters, applies, is_ignored, may_show_names},
};
use crate::{
    store::{
        overrides::Overrides,
        redis::{Endpoint, RedisStore, cluster::ClusterStore, settings::RedisSettings},
        url::{OpenError, host, query},
    },
    telemetry::events,
    types::error::LockError,
};

impl RedisStore {
    /// Creates a store for the server at `url`. The store connects on first use.
    ///
    /// `url` is a redis-rs URL, such as `redis://`, `rediss://` or `unix://`. Its settings, such as `replicas`
    /// and `response_timeout`, apply as in [`LockManager::connect`](crate::LockManager::connect). These
    /// parameters do not apply, and are logged as a warning:
    ///
    /// - `ttl` and `owner`, which belong to the manager. Set them on its builder.
    /// - `db`, except on a Unix socket. Put the database in the path, as in `redis://host/2`.
    /// - Unknown parameters, and those of other deployments, such as `restart_delay`.
    ///
    /// With `failover_delay`, a store that wraps this one must forward [`capabilities`](crate::Store::capabilities).
    /// Otherwise the manager cannot reject TTLs that are longer than the delay.
    ///
    /// # Errors
    /// Returns [`LockError::Config`] if the URL or one of its settings is invalid, or if the URL has a `namespace`.
    /// Set the namespace on the manager's builder.
    /// Returns a transient [`LockError::Store`] if the process has no file descriptor to spare for a certificate.
    pub fn open(url: &str) -> Result<Self, LockError> {
        let (endpoint, overrides) = parse(url, Kind::Server)?;
        Self::at(endpoint, RedisSettings::without_manager(&overrides)?)
    }
}

impl ClusterStore {
    /// Creates a store from the `redis://` or `rediss://` URLs of one or more seed nodes.
    ///
    /// On first use, the store connects to a seed node and discovers the rest of the cluster. Connections to
    /// the discovered nodes use the credentials and TLS settings of the first URL.
    ///
    /// The first URL's settings, such as `response_timeout`, apply as in
    /// [`RedisStore::open`](crate::RedisStore::open). The other URLs must have the same settings, or none.
    ///
    /// # Errors
    /// Returns [`LockError::Config`] if `urls` is empty, or a URL is invalid or has a `namespace`.
    /// Returns a transient [`LockError::Store`] if the process has no file descriptor to spare for a certificate.
    pub fn open<'a>(urls: impl IntoIterator<Item = &'a str>) -> Result<Self, LockError> {
        let (seeds, overrides) = seeds(urls)?;
        Self::at(seeds, RedisSettings::without_manager(&overrides)?)
    }
}

/// Returns the endpoints of a cluster's seed nodes, and the settings in the first URL.
fn seeds<'a>(urls: impl IntoIterator<Item = &'a str>) -> Result<(Vec<Endpoint>, Overrides), LockError> {
    let parsed = urls.into_iter().map(|url| parse(url, Kind::Cluster));
    let (seeds, settings): (Vec<_>, Vec<_>) = parsed.collect::<Result<_, _>>()?;
    let mut settings = settings.into_iter();
    let first = settings.next().unwrap_or_default();
    if settings.any(|other| other != first && other != Overrides::default()) {
        return Err(LockError::config(
            "the URLs of the seed nodes have different settings; put all settings in the first URL",
        ));
    }
    Ok((seeds, first))
}

fn parse(url: &str, kind: Kind) -> Result<(Endpoint, Overrides), LockError> {
    host::reject_azure_string(url).map_err(LockError::config)?;
    check_last_port(url.split_once("://").unwrap_or_default().1).map_err(LockError::config)?;
    let endpoint = Endpoint::from_url(url)?;
    host::check(endpoint.host_name()).map_err(LockError::config)?;
    let url = url.split('#').next().unwrap_or_default().trim();
    let name = url.split(':').next().unwrap_or_default().to_ascii_lowercase();
    let scheme = Scheme { kind, ..Scheme::of(&name) };
    let query = url.split_once('?').map_or("", |(_, query)| query);
    let query = applicable_parameters(query, scheme, name.ends_with("unix")).map_err(LockError::config)?;

    let mut overrides = Overrides::default();
    let parameters =
        Parameters::parse(&query, scheme, &name, &mut overrides).map_err(OpenError::into_lock_error)?;
    let endpoint = match &parameters.tls {
        #[cfg(feature = "tls")]
        Some(tls) => endpoint.with_tls(tls)?,
        _ => endpoint,
    };
    Ok((endpoint.with_login(&parameters.login)?, overrides))
}

/// Returns the part of a query string that distlock has to apply, and warns about each parameter that nobody
/// applies.
fn applicable_parameters(query: &str, scheme: Scheme, is_socket: bool) -> Result<String, String> {
    let mut applicable = Vec::new();
    for (name, value) in query::pairs(query) {
        match name {
            // redis-rs has already read these.
            "protocol" => {}
            "db" | "user" | "pass" if is_socket => {}
            _ if is_ignored(name, value, scheme)? => {}
            _ if (name == "db" || !applies(name, scheme)) && is_number_with_path(value) => {
                return Err("a URL parameter contains a path or another URL; put the database number before the `?`, \
                            as in `redis://host/2?..`"
                    .to_owned());
            }
            _ if !applies(name, scheme) => {
                let may_show = may_show_names(query) && query::is_plain_name(name);
                let advice = "it is unknown, or belongs to another kind of deployment; remove it";
                events::store_parameter_ignored(if may_show { name } else { "(hidden)" }, advice);
            }
            // redis-rs ignores it, so running processes may hold their locks in the database of the path.
            "db" => events::store_parameter_ignored(name, "put the database in the URL's path"),
            _ => applicable.push(format!("{name}={value}")),
        }
    }
    Ok(applicable.join("&"))
}

/// Returns whether a value is like `5/2` or `5s,redis://other`. In an unknown parameter, any other `/` may be part of
/// a name.
fn is_number_with_path(value: &str) -> bool {
    let ends_with_database = value.split_once('/').is_some_and(|(_, path)| path.parse::<u32>().is_ok());
    value.starts_with(|char: char| char.is_ascii_digit()) && (ends_with_database || value.contains("://"))
}
