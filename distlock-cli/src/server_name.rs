//! Formats a server URL for messages and titles, without its credentials.

use std::path;

use distlock_core::__private::without_login;

const INVALID_HOST: &str = "(invalid host)";

/// Returns the servers and the database that `url` refers to. `variable` reads an environment variable.
pub(crate) fn server_name(url: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let Some((scheme, rest)) = without_login(url) else { return INVALID_HOST.to_owned() };
    if scheme.eq_ignore_ascii_case("file") {
        // A path has no login, and may contain `@`.
        let path = rest.strip_prefix("//").unwrap_or(rest).split('?').next().unwrap_or_default();
        // A relative path is another directory for a process that was started elsewhere.
        let resolved = path::absolute(path).ok().filter(|_| !path.starts_with('/'));
        return resolved.map_or_else(|| path.to_owned(), |path| path.display().to_string());
    }
    let (location, parameters) = rest.split_once('?').unwrap_or((rest, ""));
    let location = location.trim();
    if ["postgres", "postgresql"].iter().any(|postgres| scheme.eq_ignore_ascii_case(postgres)) {
        // An `@` is only left here if a password contains `/`, which the store rejects.
        postgres_name(location.rsplit('@').next().unwrap_or_default().trim(), parameters, variable)
    } else if location.is_empty() {
        scheme.to_owned()
    } else if location.starts_with('/') {
        location.to_owned()
    } else if rest.contains('@') || has_connection_string(location.split('/').next().unwrap_or_default()) {
        // The store rejects both, because a part of a password may look like a host.
        INVALID_HOST.to_owned()
    } else {
        location.trim_end_matches('/').to_owned()
    }
}

/// Returns whether a host in a list has `=` or `;`, and so may contain a password. Socket paths do not count.
fn has_connection_string(hosts: &str) -> bool {
    let hosts = hosts.to_ascii_lowercase().replace("%2c", ",");
    let mut names = hosts.split(',').filter(|host| !host.starts_with('/'));
    names.any(|name| ["=", ";", "%3d", "%3b"].iter().any(|sign| name.contains(sign)))
}

/// As in libpq, a parameter replaces the same part of `location`, and the environment provides the defaults.
fn postgres_name(location: &str, parameters: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let (hosts, database) = location.split_once('/').unwrap_or((location, ""));
    let last_port = hosts.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let (hosts, port) = last_port.unwrap_or((hosts, ""));
    let setting = |parameter: &str, in_location: &str, default: &str| {
        let in_parameters = parameters.split('&').find_map(|pair| pair.strip_prefix(parameter));
        let in_url = Some(in_parameters.unwrap_or(in_location)).filter(|value| !value.is_empty());
        in_url.map(str::to_owned).or_else(|| variable(default)).filter(|value| !value.is_empty())
    };
    let hosts = setting("host=", hosts, "PGHOST").unwrap_or_else(|| "localhost".to_owned());
    let hosts = hosts.replace("%2F", "/").replace("%2f", "/");
    if has_connection_string(&hosts) {
        return INVALID_HOST.to_owned();
    }
    let (port, database) = (setting("port=", port, "PGPORT"), setting("dbname=", database, "PGDATABASE"));
    if hosts.starts_with('/') {
        let database = database.map(|name| format!(" (database {name})")).unwrap_or_default();
        format!("{hosts}/.s.PGSQL.{}{database}", port.as_deref().unwrap_or("5432"))
    } else {
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        let database = database.map(|name| format!("/{name}")).unwrap_or_default();
        format!("{hosts}{port}{database}")
    }
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_with;

    use distlock_core::LockManager;

    use super::server_name;

    /// Returns a password with many of the characters that mean something in a URL.
    fn random_password(rng: &mut fastrand::Rng) -> String {
        let (length, symbols) =
            (rng.usize(1..14), ['?', '?', '=', '=', '@', ':', '&', '/', '#', '%', ',', ';', '+']);
        repeat_with(|| if rng.bool() { rng.alphanumeric() } else { symbols[rng.usize(..symbols.len())] })
            .take(length)
            .collect()
    }

    #[test]
    fn no_part_of_a_password_is_shown_if_the_store_accepts_the_url() {
        let (mut rng, mut accepted_with_parameter) = (fastrand::Rng::with_seed(140), 0);
        for _ in 0..2000 {
            let raw = random_password(&mut rng);
            let encoded = raw.bytes().map(|byte| format!("%{byte:02X}")).collect::<Vec<_>>().concat();
            for (template, named) in [
                ("postgres://app:PASSWORD@db:5432/shop", "db:5432/shop"),
                ("postgresql://:PASSWORD@db?namespace=shop", "db"),
                ("postgres://db:5432?password=PASSWORD", "db:5432"),
                ("postgres://app@db/shop?password=PASSWORD", "db/shop"),
                ("redis://app:PASSWORD@cache:6379/2", "cache:6379/2"),
                ("redis://cache?pass=PASSWORD", "cache"),
                ("redlock://:PASSWORD@h1,h2,h3", "h1,h2,h3"),
                ("redis-sentinel://:PASSWORD@h1,h2/orders", "h1,h2/orders"),
                ("unix:///run/redis.sock?pass=PASSWORD", "/run/redis.sock"),
            ] {
                for password in [&raw, &encoded] {
                    let url = template.replace("PASSWORD", password);
                    // `build` does not connect.
                    match LockManager::builder().url(&*url).build() {
                        Ok(_) => assert_eq!(server_name(&url, |_| None), named, "{url}"),
                        Err(error) if *password == encoded => panic!("{url}: {error}"),
                        Err(_) => continue,
                    }
                    let looks_like_parameter =
                        password.split_once('?').is_some_and(|(_, rest)| rest.contains('='));
                    accepted_with_parameter +=
                        usize::from(looks_like_parameter && template.contains(":PASSWORD"));
                }
            }
        }
        assert!(accepted_with_parameter > 100, "{accepted_with_parameter}");
    }

    #[test]
    fn servers_are_named_without_credentials() {
        for (url, named) in [
            ("redis://127.0.0.1:7000/", "127.0.0.1:7000"),
            ("redis://user:p%40ss@redis.internal/2?namespace=shop&pass=secret", "redis.internal/2"),
            ("redis://:p@ss@redis.internal", "redis.internal"),
            ("redis://redis.internal/\n", "redis.internal"),
            ("redlock://:secret@h1,h2,h3", "h1,h2,h3"),
            ("redis-sentinel://h1,h2/orders", "h1,h2/orders"),
            ("unix:///run/redis.sock", "/run/redis.sock"),
            ("memory://", "memory"),
            ("file:///home/a@b/locks?namespace=shop", "/home/a@b/locks"),
            ("file:locks", &std::env::current_dir().unwrap().join("locks").display().to_string()),
            ("postgres://app:secret@db:6432/shop?sslmode=require", "db:6432/shop"),
            ("postgres://app:se?cr@et@db/shop", "db/shop"),
            ("postgres://app:se@cr?et@db?namespace=shop", "db"),
            ("postgres://app:se/cret@db/shop", "db/shop"),
            ("postgres://db?password=se@cret", "db"),
            ("postgres://db/shop?password=se@cret", "db/shop"),
            ("postgresql://app@h1:5432,[::1]:5433/shop", "h1:5432,[::1]:5433/shop"),
            ("postgres://[::1]", "[::1]"),
            ("postgres://app:Tr0ub4dor?x=3@127.0.0.1:5432/shop", "127.0.0.1:5432/shop"),
            ("\u{feff}postgres://app:Tr0ub4dor?x=3@db/shop", "db/shop"),
            ("postgres://db:5432?user=me@example&password=se@cret", "db:5432"),
            ("redlock://h1:6380,password=sec/ret=,ssl=True", "(invalid host)"),
            ("postgres://db%3Bpassword%3Dsecret/shop", "(invalid host)"),
            ("postgres:///shop?host=/tmp,password=secret", "(invalid host)"),
            ("redis://:se?cret@redis.internal", "(invalid host)"),
            ("unix:///run/redis@6379/redis.sock", "/run/redis@6379/redis.sock"),
            ("unix:///run/a=b;c/redis.sock", "/run/a=b;c/redis.sock"),
        ] {
            assert_eq!(server_name(url, |_| None), named, "{url}");
        }
    }

    #[test]
    fn a_postgres_socket_is_named_by_its_path() {
        for (url, named) in [
            ("postgres:///shop?host=/run/postgresql", "/run/postgresql/.s.PGSQL.5432 (database shop)"),
            ("postgres://app:secret@%2Ftmp:5433/shop", "/tmp/.s.PGSQL.5433 (database shop)"),
            ("postgres://localhost?host=%2ftmp&port=5433&password=secret", "/tmp/.s.PGSQL.5433"),
        ] {
            assert_eq!(server_name(url, |_| None), named, "{url}");
        }
    }

    #[test]
    fn the_environment_completes_a_postgres_name() {
        let variable = |name: &str| match name {
            "PGHOST" => Some("primary".to_owned()),
            "PGDATABASE" => Some("shop".to_owned()),
            _ => None,
        };
        assert_eq!(server_name("postgres://", variable), "primary/shop");
        assert_eq!(server_name("postgres://db/orders", variable), "db/orders");
    }
}
