//! Splits a `postgres://` URL into libpq's connection keywords.
//!
//! Messages never show a value, because any value may be part of a password that was not percent-encoded.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

use crate::{
    store::{
        overrides::Overrides,
        url::{
            query::{self, COMMON},
            stray,
        },
    },
    telemetry::events,
};

/// The supported keywords, each with the variable that provides its default.
const SUPPORTED: &[(&str, Option<&str>)] = &[
    ("host", Some("PGHOST")),
    ("hostaddr", Some("PGHOSTADDR")),
    ("port", Some("PGPORT")),
    ("user", Some("PGUSER")),
    ("password", Some("PGPASSWORD")),
    ("dbname", Some("PGDATABASE")),
    ("options", Some("PGOPTIONS")),
    ("application_name", Some("PGAPPNAME")),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT")),
    ("target_session_attrs", None),
    ("channel_binding", Some("PGCHANNELBINDING")),
    ("gssencmode", Some("PGGSSENCMODE")),
    ("sslmode", Some("PGSSLMODE")),
    ("sslrootcert", Some("PGSSLROOTCERT")),
    ("sslcert", Some("PGSSLCERT")),
    ("sslkey", Some("PGSSLKEY")),
    ("sslcertmode", Some("PGSSLCERTMODE")),
    ("sslsni", Some("PGSSLSNI")),
    ("sslnegotiation", Some("PGSSLNEGOTIATION")),
    ("ssl_min_protocol_version", Some("PGSSLMINPROTOCOLVERSION")),
    ("ssl_max_protocol_version", Some("PGSSLMAXPROTOCOLVERSION")),
    ("requiressl", Some("PGREQUIRESSL")),
    // Rejected later, because ignoring them would weaken the verification of the server.
    ("sslcrl", Some("PGSSLCRL")),
    ("sslcrldir", Some("PGSSLCRLDIR")),
    ("require_auth", Some("PGREQUIREAUTH")),
    ("requirepeer", Some("PGREQUIREPEER")),
    ("service", Some("PGSERVICE")),
    // From JDBC and node-postgres.
    ("ssl", None),
    // From Prisma.
    ("sslaccept", None),
    ("pgbouncer", None),
    // From distlock.
    ("create_schema", None),
];

/// sqlx's names for some keywords.
const ALIASES: &[(&str, &str)] = &[
    ("ssl-mode", "sslmode"),
    ("ssl-root-cert", "sslrootcert"),
    ("ssl-ca", "sslrootcert"),
    ("ssl-cert", "sslcert"),
    ("ssl-key", "sslkey"),
];

/// Parameters of other drivers and providers that do not matter for locks.
const IGNORED: &[&str] = &[
    "client_encoding",
    "connection_limit",
    "fallback_application_name",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "load_balance_hosts",
    "pool_timeout",
    "schema",
    "socket_timeout",
    "sslcompression",
    "statement-cache-capacity",
    "statement_cache_size",
    "supa",
    "tcp_user_timeout",
    "uselibpqcompat",
];

/// The connection keywords. Does not implement `Debug`, because it contains the password.
#[derive(Default)]
pub(in super::super) struct Keywords {
    from_url: BTreeMap<&'static str, String>,
    from_environment: BTreeMap<&'static str, String>,
}

impl Keywords {
    /// Parses `[user[:password]@][host[:port],..][/dbname][?parameters]`. distlock's own parameters go to
    /// `builder`.
    pub(super) fn parse(url: &str, builder: &mut Overrides) -> Result<Self, String> {
        let mut keywords = Self::default();
        let (login, rest) = split_login(url);
        let (location, parameters) = stray::split_query(rest)?;
        let (hosts, database) = location.split_once('/').unwrap_or((location, ""));
        if database.contains('@') {
            return Err("the URL contains `@` after `/`; encode `/` in a password as `%2F`, or `@` in the \
                        database name as `%40`"
                .to_owned());
        }
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (names, ports): (Vec<_>, Vec<_>) = hosts.split(',').map(split_port).unzip();
        // Without any port in the URL, PGPORT applies to all hosts.
        let ports = if ports.concat().is_empty() { String::new() } else { ports.join(",") };
        for (name, value) in [
            ("user", user),
            ("password", password),
            ("host", &names.join(",")),
            ("port", &ports),
            ("dbname", database),
        ] {
            keywords.set(name, decoded(name, value)?);
        }
        // As in libpq, a parameter replaces the same part before the `?`.
        keywords.add_parameters(parameters, builder)?;
        Ok(keywords)
    }

    fn add_parameters(&mut self, parameters: &str, builder: &mut Overrides) -> Result<(), String> {
        // If a password contains an unescaped `&`, its remainder looks like a parameter name.
        let may_show_names = query::pairs(parameters).all(|(name, _)| name != "password");
        let mut seen = Vec::new();
        for (written, value) in query::pairs(parameters) {
            let written = decoded("parameter name", written)?;
            let name =
                ALIASES.iter().find(|(alias, _)| *alias == written).map_or(&*written, |(_, name)| name);
            if let Some(setting) = name.strip_prefix("options[").and_then(|rest| rest.strip_suffix(']')) {
                // sqlx's form for one server setting.
                let value = query::decoded("options", value)?.replace('\\', r"\\").replace(' ', r"\ ");
                self.add_options(&format!("-c {setting}={value}"));
            } else if name == "options" {
                self.add_options(&query::decoded(name, value)?);
            } else if let Some(&(name, _)) = SUPPORTED.iter().find(|(supported, _)| *supported == name) {
                let value = decoded(name, value)?;
                // Of two different values, the last could silently be the weaker one.
                if seen.contains(&name) && self.get(name) != Some(&value) {
                    return Err(query::duplicate(name));
                }
                seen.push(name);
                self.set(name, value);
            } else if COMMON.contains(&name) {
                query::set_common(name, query::decoded(name, value)?, builder)?;
            } else if !IGNORED.contains(&name) {
                on_unknown(name, value, may_show_names)?;
            }
        }
        Ok(())
    }

    fn add_options(&mut self, options: &str) {
        let all = format!("{} {options}", self.get("options").unwrap_or_default());
        self.set("options", all.trim_start().to_owned());
    }

    /// As in libpq, an empty value is the same as no value.
    fn set(&mut self, name: &'static str, value: String) {
        if !value.is_empty() {
            self.from_url.insert(name, value);
        }
    }

    /// Reads the `PG*` variables, which apply to the keywords that the URL does not have.
    pub(super) fn add_defaults(&mut self, variable: impl Fn(&str) -> Option<String>) {
        for &(name, source) in SUPPORTED {
            if let Some(value) = source.and_then(&variable).filter(|value| !value.is_empty()) {
                self.from_environment.insert(name, value);
            }
        }
    }

    /// Applies a value from the builder's `method`, which takes precedence over the environment.
    pub(super) fn set_by_builder(
        &mut self,
        name: &'static str,
        method: &str,
        value: Option<&str>,
    ) -> Result<(), String> {
        let Some(value) = value else { return Ok(()) };
        if self.is_in_url(name) {
            return Err(format!(
                "the {method} is set twice, in the URL and by `.{method}(..)`; remove one of them"
            ));
        }
        self.set(name, value.to_owned());
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.from_url.get(name).or_else(|| self.from_environment.get(name)).map(String::as_str)
    }

    pub(super) fn is_in_url(&self, name: &str) -> bool {
        self.from_url.contains_key(name)
    }

    /// Returns the value of the keyword's variable, even if the URL has the keyword too.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.from_environment.get(name).map(String::as_str)
    }

    /// Returns the keyword's value as it appears in `allowed`, ignoring case.
    ///
    /// # Errors
    /// Returns a message if the keyword has any other value.
    pub(super) fn one_of(
        &self,
        name: &str,
        allowed: &[&'static str],
    ) -> Result<Option<&'static str>, String> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let found = allowed.iter().find(|allowed| allowed.eq_ignore_ascii_case(value));
        let unsupported =
            || format!("unsupported value for {}; use `{}`", self.origin(name), allowed.join("`, `"));
        found.map(|&value| Some(value)).ok_or_else(unsupported)
    }

    /// Names the URL parameter or the variable that set a keyword.
    pub(super) fn origin(&self, name: &str) -> String {
        match SUPPORTED.iter().find(|(supported, _)| *supported == name) {
            Some((_, Some(variable))) if !self.is_in_url(name) => (*variable).to_owned(),
            _ => format!("URL parameter `{name}`"),
        }
    }
}

/// Splits off `user[:password]@`. As in libpq, the password may contain `?`, and as in sqlx, it may contain `@`.
pub(in crate::store) fn split_login(url: &str) -> (&str, &str) {
    let before_path = url.split('/').next().unwrap_or_default();
    // The `@` belongs to a parameter in `host:5432?user=me@example`, but not in `me:pass?x=y@host`.
    let is_in_parameter = |at: usize| {
        url[..at].split_once('?').is_some_and(|(before, after)| {
            after.contains('=')
                && (!before.contains(':') || query::pairs(after).any(|(name, _)| is_known(name)))
        })
    };
    match before_path.rmatch_indices('@').map(|(at, _)| at).find(|&at| !is_in_parameter(at)) {
        Some(at) => (&url[..at], &url[at + 1..]),
        None => ("", url),
    }
}

fn is_known(name: &str) -> bool {
    let supported = SUPPORTED.iter().map(|(name, _)| name).chain(ALIASES.iter().map(|(alias, _)| alias));
    supported.chain(COMMON).chain(IGNORED).any(|known| *known == name)
}

/// Splits `host[:port]` or `[IPv6 address][:port]`.
fn split_port(host: &str) -> (&str, &str) {
    match host.trim().strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, rest)) => (address, rest.strip_prefix(':').unwrap_or(rest)),
        None => host.split_once(':').unwrap_or((host, "")),
    }
}

/// Percent-decodes a part of the URL. As in libpq, `+` is not a space.
fn decoded(name: &str, value: &str) -> Result<String, String> {
    let decoded = percent_decode_str(value).decode_utf8();
    decoded
        .map(Into::into)
        .map_err(|_| format!("the URL's {name} is not valid UTF-8; encode a percent sign as `%25`"))
}

/// The application's own driver reads the same URL, so an unknown parameter is only an error if ignoring it could
/// weaken security or mutual exclusion.
fn on_unknown(name: &str, value: &str, may_show_name: bool) -> Result<(), String> {
    // In `me:1/a?b=c@host`, everything before the `@` is the login, so the apparent host must not be used.
    if !query::is_plain_name(&name.replace('.', "")) || value.contains('@') {
        return Err(
            "the URL has an invalid parameter; percent-encode `/`, `?`, `&` and `@` in a password or a value"
                .to_owned(),
        );
    }
    let shown = if may_show_name { name } else { "(hidden)" };
    if let Some(meant) =
        query::closest(name, &["namespace", "sslmode", "sslrootcert", "channel_binding", "create_schema"])
    {
        return Err(format!("unknown URL parameter `{shown}`; did you mean `{meant}`?"));
    }
    let name = name.to_ascii_lowercase();
    if ["ssl", "tls", "gss", "require", "service"].iter().any(|prefix| name.starts_with(prefix)) {
        return Err(format!(
            "URL parameter `{shown}` is not supported, and ignoring it could make the connection less secure; \
             remove it"
        ));
    }
    events::url_parameter_ignored(shown);
    Ok(())
}
