//! Non-default settings from the builder or the URL.

use std::time::Duration;

use crate::{
    store::{
        risk::Risk,
        settings::{SchemaMode, Settings},
    },
    telemetry::events,
    types::{
        key::Key,
        limits::{DEFAULT_NAMESPACE, DEFAULT_RESTART_DELAY, GrantDelay, MAX_TTL, check_fence_lifetime},
        token::Label,
    },
};

/// The non-default settings, merged from the builder and the URL.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Overrides {
    pub(crate) namespace: Option<String>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) response_timeout: Option<Duration>,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) fence_lifetime: Option<Duration>,
    pub(crate) restart_delay: Option<Duration>,
    pub(crate) owner: Option<String>,
    pub(crate) failover_delay: Option<Duration>,
    pub(crate) replicas: Option<u32>,
    pub(crate) create_schema: Option<bool>,
    pub(crate) accepted_risks: Vec<Risk>,
}

/// The optional builder settings that a store uses. Setting any other is an error, so that no setting is
/// silently ignored.
#[derive(Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent of each other")]
pub(crate) struct Accepts {
    /// `username` and `password`.
    pub(crate) login: bool,
    #[cfg(feature = "postgres")]
    pub(crate) password_callback: bool,
    pub(crate) failover_delay: bool,
    pub(crate) replicas: bool,
    /// Other stores ignore `restart_delay` without an error.
    pub(crate) restart_delay: bool,
    pub(crate) tls: bool,
    pub(crate) sentinel_tls: bool,
}

impl Accepts {
    /// Rejects builder settings that the store would silently ignore.
    pub(crate) fn check(self, settings: &Settings, overrides: &Overrides) -> Result<(), String> {
        let one_server = "a single server or Sentinel, such as `redis://host`";
        let server = "a URL or a client, not a custom store";
        for (name, is_set, is_used, place) in [
            ("failover_delay", settings.has_failover_delay(), self.failover_delay, one_server),
            (
                "replicas",
                overrides.replicas.is_some_and(|count| count > 0),
                self.replicas,
                "a single server, Sentinel or Redis Cluster, such as `redis://host`",
            ),
            ("username", settings.username.is_some(), self.login, server),
            ("password", settings.password.is_some(), self.login, server),
            #[cfg(feature = "postgres")]
            (
                "password_callback",
                settings.password_callback.is_some(),
                self.password_callback,
                "a `postgres://` URL (Redis has `.credentials(..)`, and `PostgresStore` has its own method)",
            ),
            ("tls", settings.redis_only.has_tls, self.tls, "a TLS URL, such as `rediss://host`"),
            (
                "sentinel_tls",
                settings.redis_only.has_sentinel_tls,
                self.sentinel_tls,
                "a Sentinel URL, such as `redis-sentinel://host/service`",
            ),
        ] {
            if is_set && !is_used {
                return Err(format!("`.{name}(..)` requires {place}; remove the setting"));
            }
        }
        Ok(())
    }
}

impl Overrides {
    /// Returns the settings of a store that is opened by itself, and warns about those that need a manager.
    ///
    /// # Errors
    /// Returns a message if there is a namespace, and otherwise the error of [`apply_to`](Self::apply_to).
    pub(crate) fn without_manager(&self) -> Result<Settings, String> {
        // Other programs would apply the same URL's namespace, and hold the same lock under another name.
        if self.namespace.is_some() {
            return Err("`open` cannot apply the URL's `namespace`, which belongs to the manager; remove it, and call \
                        `.namespace(..)` on the manager's builder with the namespace that has your locks and records"
                .to_owned());
        }
        // The store still names its connections after `owner`.
        for (name, is_set) in [("ttl", self.ttl.is_some()), ("owner", self.owner.is_some())] {
            if is_set {
                events::store_parameter_ignored(name, "set it on the manager's builder");
            }
        }
        Ok(Settings { namespace: None, ..self.apply_to(Settings::default(), Accepts::default())? })
    }

    /// Applies these overrides to a store's settings.
    ///
    /// # Errors
    /// Returns a message if the namespace, the owner label or the fence lifetime is invalid.
    pub(crate) fn apply_to(&self, settings: Settings, accepts: Accepts) -> Result<Settings, String> {
        // Cap durations at the maximum TTL, so that later arithmetic cannot overflow.
        let limited = |time: Option<Duration>, default| time.unwrap_or(default).min(MAX_TTL);
        let namespace = self.namespace.clone().unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
        Key::check_namespace(&namespace)?;
        self.fence_lifetime.map(check_fence_lifetime).transpose()?;
        let delay = |time, default| Some(limited(time, default)).filter(|delay| !delay.is_zero());
        let failover = delay(self.failover_delay, Duration::ZERO).map(GrantDelay::Failover);
        let restart = delay(self.restart_delay, DEFAULT_RESTART_DELAY).map(GrantDelay::Restart);
        Ok(Settings {
            namespace: Some(namespace),
            response_timeout: limited(self.response_timeout, settings.response_timeout),
            connect_timeout: limited(self.connect_timeout, settings.connect_timeout),
            grant_delay: failover.or(restart.filter(|_| accepts.restart_delay)),
            label: self.owner.as_deref().map(Label::new).transpose()?,
            schema_mode: match (settings.schema_mode, self.create_schema) {
                (SchemaMode::Create, Some(false)) => SchemaMode::Require,
                (mode, _) => mode,
            },
            risks: settings.risks.accepting(&self.accepted_risks),
            ..settings
        })
    }
}
