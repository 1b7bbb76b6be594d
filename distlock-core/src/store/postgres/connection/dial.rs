//! Finds the primary among the URL's hosts, and logs in.

use std::sync::Arc;

use tokio::time::{Instant, timeout, timeout_at};
use tokio_postgres::config::SslMode;

use super::{
    Connection, Session,
    encryption::{Encryption, WatchedTls},
    login_errors,
};
use crate::{
    store::{
        PostgresLogin,
        postgres::{
            errors,
            url::{Config, Host},
            waiters::Waiters,
        },
        resolver,
    },
    telemetry::events,
    types::error::{StoreError, StoreErrorKind},
};

/// The oldest supported major version. It is the first with `gen_random_uuid`.
const MIN_VERSION: u32 = 13;

impl Connection {
    /// Connects to the first host that accepts writes, and changes nothing on it.
    pub(in crate::store::postgres) async fn to_primary(
        config: &Config,
        channel: &str,
        waiters: &Arc<Waiters>,
    ) -> Result<(Self, Session), StoreError> {
        let mut failures = Vec::new();
        // All lookups start now, so that their delays do not add up.
        let (limit, start) = (config.connect_timeout, Instant::now());
        let lookups: Vec<_> = config.hosts.iter().map(|host| host.resolve(limit)).collect();
        for (host, lookup) in config.hosts.iter().zip(lookups) {
            let attempt = async {
                let addresses = timeout_at(start + limit, lookup)
                    .await
                    .map_err(|_| resolver::timed_out(host.name(), limit))?
                    .map_err(|error| {
                        StoreError::new(StoreErrorKind::Unreachable, format!("failed to connect: {error}"))
                    })?;
                Self::to_any_address(config, &addresses, channel, waiters).await
            };
            match attempt.await {
                Ok(connected) => return Ok(connected),
                Err(error) => failures.push(error.at(&host.to_string())),
            }
        }
        Err(login_errors::of_all_hosts(failures))
    }

    /// Tries each address of one host, as libpq does. The driver would stop at a standby.
    async fn to_any_address(
        config: &Config,
        addresses: &[Host],
        channel: &str,
        waiters: &Arc<Waiters>,
    ) -> Result<(Self, Session), StoreError> {
        let mut failures = Vec::new();
        for host in addresses {
            // The driver's own timeout does not cover the handshake, so a silent address would hide the next one.
            let attempt = async {
                let (limit, start) = (config.connect_timeout, Instant::now());
                let callback = config.password_callback.lock().clone();
                let login = match callback {
                    Some(callback) => Some(callback.call(limit).await?),
                    None => None,
                };
                let connect = Box::pin(Self::to_host(config, host, login.as_ref(), channel, waiters));
                let mut connection = timeout(limit.saturating_sub(start.elapsed()), connect)
                    .await
                    .map_err(|_| errors::connect_timed_out(limit))??;
                let read = async |connection: &mut Self| connection.session(config, channel).await;
                let session = connection.set_up(config, start, read).await?;
                connection.is_direct = session.is_direct;
                if session.is_read_only { Err(errors::read_only()) } else { Ok((connection, session)) }
            };
            match (attempt.await, host.address()) {
                (Ok(connected), _) => return Ok(connected),
                (Err(error), Some(address)) if addresses.len() > 1 => {
                    failures.push(error.at(&address.to_string()));
                }
                (Err(error), _) => return Err(error),
            }
        }
        Err(login_errors::of_all_addresses(&failures))
    }

    async fn to_host(
        config: &Config,
        host: &Host,
        login: Option<&PostgresLogin>,
        channel: &str,
        waiters: &Arc<Waiters>,
    ) -> Result<Self, StoreError> {
        let mut options = config.options_for(host, channel);
        if let Some(login) = login {
            options.password(&login.password);
            if let Some(username) = &login.username {
                options.user(username);
            }
        }
        let classify = |error: &tokio_postgres::Error, password: Option<&[u8]>| match login {
            Some(login) => login_errors::of_callback_login(error, login),
            None => login_errors::of_connect(error, password),
        };
        let tls = WatchedTls::new(config.tls.clone());
        let ((client, socket), encryption) = match options.connect(tls.clone()).await {
            Ok(connected) => (connected, encryption_of(config, host, tls.has_started())),
            Err(error) => {
                let may_fall_back = options.get_ssl_mode() == SslMode::Prefer
                    && tls.has_started()
                    && login_errors::may_be_caused_by_tls(&error);
                let error = classify(&error, options.get_password());
                if !may_fall_back {
                    return Err(error);
                }
                // As in libpq. The warning comes first, because the fallback may send the password, or time out.
                events::tls_failed(&host.to_string(), &error);
                match options.ssl_mode(SslMode::Disable).connect(tls).await {
                    Ok(connected) => (connected, Encryption::Dropped(error)),
                    Err(fallback) => {
                        let classified = classify(&fallback, options.get_password());
                        return Err(login_errors::of_fallback(&error, &fallback, &classified));
                    }
                }
            }
        };
        let version = socket.parameter("server_version").unwrap_or_default().to_owned();
        check_product(&version, socket.parameter("crdb_version").is_some())?;
        check_version(&version)?;
        let mut connection = Self::new(client, socket, host, version, waiters);
        connection.encryption = encryption;
        Ok(connection)
    }
}

fn encryption_of(config: &Config, host: &Host, uses_tls: bool) -> Encryption {
    match uses_tls {
        true if config.verifies_server => Encryption::Verified,
        true => Encryption::Unverified,
        false if host.is_local() => Encryption::Local,
        false => Encryption::None,
    }
}

/// Rejects the databases that announce a version of PostgreSQL, but lack the row locks, row addresses or advisory
/// locks that the schema relies on. Some would grant a lock and then fail to release it.
fn check_product(version: &str, has_crdb_version: bool) -> Result<(), StoreError> {
    let product = if has_crdb_version {
        "CockroachDB"
    } else if version.contains("-YB-") {
        "YugabyteDB"
    } else {
        return Ok(());
    };
    let detail = format!(
        "{product} is not supported, because distlock relies on PostgreSQL's own locking; keep the locks in \
         PostgreSQL or Redis"
    );
    Err(StoreError::new(StoreErrorKind::Unfit, detail))
}

/// Checks a version such as `15.4 (Debian 15.4-1)` or `19beta1`. A server without a version is given a chance.
fn check_version(version: &str) -> Result<(), StoreError> {
    let major =
        version.split(|char: char| !char.is_ascii_digit()).next().and_then(|major| major.parse().ok());
    match major {
        Some(major @ ..MIN_VERSION) => {
            let detail =
                format!("PostgreSQL {major} is too old; distlock requires PostgreSQL {MIN_VERSION} or later");
            Err(StoreError::new(StoreErrorKind::Unfit, detail))
        }
        _ => Ok(()),
    }
}

/// These tests are here because an integration test can neither give a name several addresses, nor listen on an
/// address that is not local.
#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;
    use crate::store::{CheckState, postgres::PostgresStore};

    fn config(rest: &str) -> Arc<Config> {
        Arc::clone(&PostgresStore::open(&format!("postgres://{rest}")).unwrap().0.config)
    }

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_next_address_of_a_name() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let responding = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ports = [&silent, &responding].map(|listener| listener.local_addr().unwrap().port());
        tokio::spawn(async move {
            let (mut stream, _) = responding.accept().await.unwrap();
            let error = b"SFATAL\0C57P03\0Mthe database system is starting up\0\0";
            stream.write_u8(b'E').await.unwrap();
            stream.write_u32(u32::try_from(error.len()).unwrap() + 4).await.unwrap();
            stream.write_all(error).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        });
        let config = config(&format!(
            "app@db.test:{},db.test:{}?hostaddr=127.0.0.1,127.0.0.1&sslmode=disable&connect_timeout=3",
            ports[0], ports[1]
        ));

        let error =
            Connection::to_any_address(&config, &config.hosts, "", &Arc::default()).await.err().unwrap();
        let message = error.to_string();
        assert!(message.contains("timed out") && message.contains("starting up"), "{message}");
        assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    }

    #[test]
    fn the_lack_of_tls_is_weak_unless_the_server_is_local() {
        for (rest, state) in [
            ("db.test?hostaddr=192.0.2.1", CheckState::Weak),
            ("db.test?hostaddr=::1", CheckState::Ok),
            ("?host=/run/postgresql", CheckState::Ok),
        ] {
            let config = config(rest);
            assert_eq!(encryption_of(&config, &config.hosts[0], false).check().state, state, "{rest}");
        }
    }
}
