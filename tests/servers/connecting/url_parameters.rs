//! Every parameter of a URL works, or is refused with the scheme that it is not supported with.

use std::time::Duration;

use distlock::{LockError, LockManager, store::RedisStore};
use test_support::RedisServer;

use super::{
    Directory,
    certificates::{Authority, Identity},
};
use crate::long_timeouts;

/// All URLs, without parameters.
const URLS: &[&str] = &[
    "redis://h",
    "valkey://h",
    "rediss://h",
    "valkeys://h",
    "unix:///run/redis.sock",
    "redis+unix:///run/redis.sock",
    "redis-cluster://h1,h2",
    "rediss-cluster://h1,h2",
    "redlock://h1,h2,h3",
    "redlocks://h1,h2,h3",
    "redis-sentinel://h1,h2,h3/orders",
    "rediss-sentinel://h1,h2,h3/orders",
    "memory://",
];

/// All parameters with a value, and the schemes that they are for: those whose names contain the word, or all
/// with or without servers.
const PARAMETERS: &[(&str, &str, &[&str])] = &[
    ("namespace", "shop", ALL),
    ("ttl", "7s", ALL),
    ("response_timeout", "7s", ALL),
    ("owner", "pod-7", ALL),
    ("accept_risk", "eviction", ALL),
    ("connect_timeout", "7s", SERVERS),
    ("fence_lifetime", "7d", SERVERS),
    ("restart_delay", "70s", &["redlock"]),
    ("failover_delay", "70s", ONE_AT_A_TIME),
    ("replicas", "1", &["redis", "valkey", "unix"]),
    ("db", "7", DATABASES),
    ("user", "app", SERVERS),
    ("pass", "secret", SERVERS),
    ("protocol", "resp3", SERVERS),
    ("sentinel_user", "app", &["sentinel"]),
    ("sentinel_pass", "secret", &["sentinel"]),
    ("sentinel_tls", "no", &["sentinel"]),
    ("cacert", "DIRECTORY/ca.pem", TLS),
    ("cert", "DIRECTORY/app.pem&key=DIRECTORY/app.key", TLS),
    ("key", "DIRECTORY/app.key&cert=DIRECTORY/app.pem", TLS),
    ("sni", "redis.internal", TLS),
];

const ALL: &[&str] = &["://"];
const SERVERS: &[&str] = &["redis", "valkey", "unix", "redlock"];
const ONE_AT_A_TIME: &[&str] = &["redis://", "rediss://", "valkey", "unix", "sentinel"];
const TLS: &[&str] = &["rediss", "valkeys", "redlocks"];
const DATABASES: &[&str] = &["redis://", "rediss://", "valkey", "unix", "redlock", "sentinel"];

#[test]
fn the_reference_has_every_parameter() {
    let source = include_str!("../../../distlock-core/src/manager/builder.rs");
    let rows = ["| Setting | Applies to |", "| Parameter | Meaning |"].into_iter().flat_map(|heading| {
        let (_, table) = source.split_once(heading).expect(heading);
        table.lines().skip(2).take_while(|line| line.contains('|'))
    });
    let mut told: Vec<_> = rows
        .filter(|row| !row.ends_with("| PostgreSQL |"))
        .flat_map(|row| row.split('|').nth(1).unwrap().split(','))
        .map(|name| name.trim().trim_matches('`').to_owned())
        .collect();
    told.sort_unstable();
    let mut known: Vec<_> = PARAMETERS.iter().map(|(name, ..)| (*name).to_owned()).collect();
    known.sort_unstable();
    assert_eq!(told, known);
}

#[test]
fn a_parameter_is_taken_by_the_schemes_that_it_is_for_and_refused_by_all_others() {
    let (authority, files) = (Authority::new(), Directory::new());
    let Identity { certificate, key } = authority.identity("client");
    files.write("app.pem", &certificate);
    files.write("app.key", &key);
    let directory = files.write("ca.pem", &authority.pem()).replace("/ca.pem", "");
    for (name, value, schemes) in PARAMETERS {
        let value = value.replace("DIRECTORY", &directory);
        for url in URLS {
            let (scheme, _) = url.split_once("//").unwrap();
            let is_for = schemes.iter().any(|word| scheme.contains(word.trim_end_matches('/')));
            let built = LockManager::builder().url(format!("{url}?{name}={value}")).build();
            match built {
                Ok(_) => assert!(is_for, "{name} {scheme}"),
                Err(LockError::Config { reason, .. }) => {
                    assert!(!is_for, "{name} {scheme}: {reason}");
                    assert!(
                        reason.contains(&format!("`{name}` is not supported with `{scheme}")),
                        "{reason}"
                    );
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
}

/// A setting of the builder that differs is refused, which shows what the parameter sets.
#[test]
fn each_setting_of_a_url_is_the_builders_setting_of_the_same_name() {
    let hour = Duration::from_secs(3600);
    let day = 24 * hour;
    for (url, name, builder) in [
        ("redis://h?namespace=shop", "namespace", LockManager::builder().namespace("other")),
        ("redis://h?ttl=7s", "ttl", LockManager::builder().ttl(hour)),
        ("redis://h?response_timeout=7s", "response_timeout", LockManager::builder().response_timeout(hour)),
        ("redis://h?connect_timeout=7s", "connect_timeout", LockManager::builder().connect_timeout(hour)),
        ("redis://h?fence_lifetime=7d", "fence_lifetime", LockManager::builder().fence_lifetime(day)),
        ("redis://h?owner=pod-7", "owner", LockManager::builder().owner("pod-8")),
        ("redis://h?failover_delay=70s", "failover_delay", LockManager::builder().failover_delay(hour)),
        ("redis://h?replicas=1", "replicas", LockManager::builder().replicas(2)),
        ("redlock://a,b,c?restart_delay=70s", "restart_delay", LockManager::builder().restart_delay(hour)),
    ] {
        let error = builder.url(url).build().unwrap_err().to_string();
        assert!(error.contains(&format!("`{name}`")) && error.contains("in the builder"), "{name}: {error}");
    }
    // The same value in both places is not a conflict.
    LockManager::builder().url("redis://h?ttl=3600").ttl(hour).build().unwrap();
}

#[test]
fn a_setting_of_one_server_is_refused_where_it_would_be_ignored() {
    let stores = || {
        let of_urls = ["redlock://a,b,c", "memory://"].map(|url| LockManager::builder().url(url));
        of_urls.into_iter().chain([LockManager::builder().store(RedisStore::open("redis://h").unwrap())])
    };
    for builder in stores() {
        let error = builder.replicas(1).build().unwrap_err().to_string();
        assert!(error.contains("`.replicas(..)` requires a single server"), "{error}");
    }
    let cluster = || LockManager::builder().url("redis-cluster://a,b");
    cluster().replicas(1).build().unwrap();
    for builder in stores().chain([cluster()]) {
        let error = builder.failover_delay(Duration::from_secs(60)).build().unwrap_err().to_string();
        assert!(error.contains("`.failover_delay(..)` requires a single server"), "{error}");
    }
    for builder in stores() {
        builder.replicas(0).failover_delay(Duration::ZERO).build().unwrap();
    }
    let client = redis::Client::open("redis://h").unwrap();
    LockManager::builder().client(client).replicas(1).build().unwrap();
}

#[tokio::test]
#[ignore = "needs Redis 7; older servers do not list the protocol of a client"]
async fn every_connection_speaks_the_newer_protocol() {
    let server = RedisServer::start();
    for parameter in ["", "?protocol=resp2", "?protocol=resp3"] {
        let locks = long_timeouts::connect(format!("{}{parameter}", server.url())).await.unwrap();
        let _held = locks.lock("order:42").acquire().await.unwrap();
        let clients: String = server.command(&["CLIENT", "LIST"]).await;
        let of_locks = clients.lines().find(|client| client.contains("cmd=set")).unwrap();
        assert!(of_locks.contains(" resp=3"), "{of_locks}");
        server.command::<()>(&["FLUSHALL"]).await;
    }
}
