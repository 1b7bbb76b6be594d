//! Chooses a store by its URL's scheme. Each store parses the rest of its URL.

#[cfg(not(all(feature = "redis", feature = "postgres")))]
use super::url::needs_feature;
use super::{
    factory::StoreFactory,
    file, memory,
    overrides::{Accepts, Overrides},
    url::{OpenError, SUPPORTED_URLS, split_scheme},
};

const REDIS_SCHEMES: [&str; 12] = [
    "redis",
    "rediss",
    "valkey",
    "valkeys",
    "unix",
    "redis+unix",
    "redis-cluster",
    "rediss-cluster",
    "redis-sentinel",
    "rediss-sentinel",
    "redlock",
    "redlocks",
];

/// The factory of any store.
pub(crate) enum AnyFactory {
    /// A store that only needs the common settings.
    Common(StoreFactory),
    #[cfg(feature = "redis")]
    Redis(StoreFactory<super::redis::settings::RedisSettings>),
}

impl AnyFactory {
    pub(crate) fn accepts(&self) -> Accepts {
        match self {
            Self::Common(factory) => factory.accepts,
            #[cfg(feature = "redis")]
            Self::Redis(factory) => factory.accepts,
        }
    }
}

/// Parses a URL, and merges its settings into `builder`.
///
/// # Errors
/// Fails if the scheme or a parameter is unknown, a setting conflicts with the builder's, a password contains an
/// unescaped delimiter, or a file cannot be read.
pub(crate) fn parse(url: &str, builder: &mut Overrides) -> Result<AnyFactory, OpenError> {
    let (scheme, rest) = split_scheme(url)?;
    match &*scheme.to_ascii_lowercase() {
        "file" => Ok(AnyFactory::Common(file::parse_url(rest, builder)?)),
        "memory" => Ok(AnyFactory::Common(memory::url::parse(rest, builder)?)),
        name if REDIS_SCHEMES.contains(&name) => {
            #[cfg(feature = "redis")]
            return super::redis::url::parse(scheme, rest, builder).map(AnyFactory::Redis);
            #[cfg(not(feature = "redis"))]
            Err(needs_feature(&format!("{scheme}://"), "redis").into())
        }
        "postgres" | "postgresql" => {
            #[cfg(feature = "postgres")]
            return Ok(AnyFactory::Common(super::postgres::parse_url(rest, builder)?));
            #[cfg(not(feature = "postgres"))]
            Err(needs_feature(&format!("{scheme}://"), "postgres").into())
        }
        _ if scheme.chars().all(|char| char.is_ascii_alphanumeric() || "+-.".contains(char)) => {
            Err(format!("unknown URL scheme `{scheme}`; use {SUPPORTED_URLS}").into())
        }
        // Do not echo `scheme`: if the `://` came from later in the URL, `scheme` may contain a password.
        _ => Err(format!("the URL does not start with a valid scheme; use {SUPPORTED_URLS}").into()),
    }
}

/// Returns a URL's scheme, and the rest without `user:password@`, as the scheme's store reads them. The parameters can
/// still contain a password. Returns `None` if there is no scheme.
///
/// The CLI shows the servers of a URL with this. A copy of a store's rule could leave a part of the password in the rest.
pub fn without_login(url: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = split_scheme(url).ok()?;
    let rest = match &*scheme.to_ascii_lowercase() {
        "file" | "memory" => rest,
        #[cfg(feature = "postgres")]
        "postgres" | "postgresql" => super::postgres::split_login(rest).1,
        #[cfg(feature = "redis")]
        name if REDIS_SCHEMES.contains(&name) => super::redis::url::split_login(rest).1,
        _ => "",
    };
    Some((scheme, rest))
}
