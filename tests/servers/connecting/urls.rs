//! A URL says all that it can say, or is refused with what to write instead, and no message shows a password.

use std::time::Duration;

use distlock::{LockError, LockManager, LockManagerBuilder};
use test_support::RedisServer;
use tracing::subscriber::set_default;

use super::{warnings::Warnings, works};
use crate::long_timeouts;

fn builder(url: &str) -> LockManagerBuilder {
    LockManager::builder().url(url)
}

/// Returns the message with which the set-up is refused. It never shows a password.
fn refused(builder: LockManagerBuilder) -> String {
    let error = builder.build().unwrap_err();
    assert!(matches!(error, LockError::Config { .. }), "{error}");
    let shown = format!("{error} {error:?}");
    assert!(!shown.contains("hunter2"), "{shown}");
    error.to_string()
}

#[test]
fn a_url_without_a_scheme_is_refused_without_its_password() {
    for url in [
        "",
        "redis",
        "user:hunter2@localhost",
        "redis:user:hunter2@localhost",
        "//user:hunter2@localhost/",
        "admin:hunter2@redis://localhost/",
        "hunter2@localhost://",
    ] {
        let message = refused(builder(url));
        assert!(message.contains("redis://"), "{message}");
    }
}

#[test]
fn an_unknown_scheme_is_refused_with_all_that_are_known() {
    let message = refused(builder("http://localhost"));
    for scheme in [
        "redis://",
        "rediss://",
        "valkey://",
        "valkeys://",
        "unix://",
        "redis+unix://",
        "redlock://",
        "redlocks://",
        "redis-sentinel://",
        "rediss-sentinel://",
        "memory://",
    ] {
        assert!(message.contains(scheme), "{scheme} {message}");
    }
}

#[test]
fn every_form_of_a_url_is_accepted() {
    for url in [
        "redis://localhost",
        "redis://user:p%40ss@localhost:6380/3",
        "redis://[::1]:6380/",
        "redis://localhost?db=3&user=app&pass=secret&protocol=resp3",
        "redis://localhost/?ttl=30%20seconds&response_timeout=1.5s&connect_timeout=5sec&fence_lifetime=1week",
        "redis://localhost/?ttl=30&response_timeout=500ms&connect_timeout=1m30s&fence_lifetime=3d",
        "redis://localhost?ttl=1m%2030s",
        "redis://localhost?ttl=1m+30s",
        "valkey://localhost",
        "unix:///run/redis.sock",
        "redis+unix:///run/redis.sock?db=1&pass=secret&ttl=5s",
        "redis-cluster://h1",
        "redis-cluster://user:p%40ss@h1:7000,h2,[::1]:7002/0?protocol=resp3&ttl=5s",
        "redlock://h1,h2:6380,[::1]/2?restart_delay=2min&ttl=90",
        "redlock://user:pass@h1,h2,h3?namespace=shop",
        "memory://?ttl=5s&namespace=shop&response_timeout=2s",
    ] {
        builder(url).build().unwrap_or_else(|error| panic!("{url}: {error}"));
    }
}

#[test]
fn an_unknown_parameter_is_refused_with_the_one_that_was_meant() {
    for (written, meant) in [
        ("naemspace=shop", "namespace"),
        ("prefix=shop", "namespace"),
        ("TTL=5", "ttl"),
        ("expire=5", "ttl"),
        ("timeout=5", "response_timeout"),
        ("connection_timeout=5", "connect_timeout"),
        ("password=hunter2", "pass"),
        ("username=app", "user"),
        ("database=2", "db"),
        ("ssl_ca_certs=ca.pem", "cacert"),
    ] {
        for url in ["redis://localhost?", "redlock://h1,h2,h3/?", "unix:///run/redis.sock?"] {
            let message = refused(builder(&format!("{url}{written}")));
            assert!(message.contains(&format!("did you mean `{meant}`?")), "{message}");
        }
    }
    let message = refused(builder("redis://localhost?colour=red"));
    assert!(message.contains("`colour`") && message.contains("`connect_timeout`"), "{message}");
}

#[test]
fn a_value_that_is_not_understood_is_refused_with_its_forms() {
    for (parameter, told) in [
        ("ttl=5x", "`ttl`"),
        ("ttl=", "`ttl`"),
        ("ttl", "`ttl`"),
        ("ttl=1,5s", "write a fraction as"),
        ("ttl=1month", "no fixed length"),
        ("ttl=-1", "`ttl`"),
        ("ttl=99999999999999999999", "`ttl`"),
        ("ttl=1ms", "10ms"),
        ("response_timeout=0", "response_timeout is zero"),
        ("fence_lifetime=1h", "between 1 and 366 days"),
        ("namespace={}", "empty braces"),
        ("namespace=%ff", "UTF-8"),
        ("protocol=4", "`protocol=resp3`"),
        ("db=one", "`db`"),
        ("ttl=5&ttl=6", "duplicate URL parameter `ttl`"),
    ] {
        let message = refused(builder(&format!("redis://localhost?{parameter}")));
        assert!(message.contains(told), "{parameter}: {message}");
    }
}

#[test]
fn what_stands_in_two_places_of_a_url_is_refused() {
    for url in [
        "redis://localhost/1?db=2",
        "redis://app@localhost?user=app",
        "redis://:hunter2@localhost?pass=hunter2",
        "redlock://h1,h2,h3/1?db=1",
    ] {
        let message = refused(builder(url));
        assert!(message.contains("twice"), "{url}: {message}");
    }
}

#[test]
fn no_part_of_a_password_is_shown_that_ends_the_host_or_a_parameter() {
    for url in [
        "redis://:a?hunter2@localhost",
        "redis://:a?hunter2=1@localhost",
        "redis://:a/hunter2@localhost",
        "redis://:a#hunter2@localhost",
        "redlock://app:a?hunter2@h1,h2,h3",
        "redlock://app:a/hunter2@h1,h2,h3",
        "redlock://app:hunter2@h1,other:hunter2@h2",
    ] {
        let message = refused(builder(url));
        assert!(message.contains("%40") || message.contains("%23"), "{url}: {message}");
    }
    let message = refused(builder("unix:///run/redis.sock?pass=a&hunter2=b"));
    assert!(message.contains("unknown URL parameter") && message.contains("`namespace`"), "{message}");
}

#[test]
fn a_path_to_a_socket_is_absolute() {
    for url in ["unix://", "unix://redis.sock", "redis+unix://run/redis.sock"] {
        let message = refused(builder(url));
        assert!(message.contains("unix:///"), "{url}: {message}");
    }
}

#[tokio::test]
async fn a_urls_parameters_are_settings_of_the_manager() {
    let server = RedisServer::start();
    let url = format!("{}?namespace=shop&ttl=5s&db=3", server.url());
    let locks = long_timeouts::connect(url).await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    assert!(guard.remaining() <= Duration::from_secs(5), "{:?}", guard.remaining());
    let databases: String = server.command(&["INFO", "keyspace"]).await;
    assert!(databases.contains("db3:keys=1"), "{databases}");
    let others = long_timeouts::connect(format!("{}3?namespace=shop", server.url())).await.unwrap();
    assert!(others.lock("k").acquire_or_none().await.unwrap().is_none());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn credentials_may_be_parameters() {
    let server = RedisServer::start_with(&["--user", "app", "on", ">secret", "~*", "&*", "+@all"]);
    let refused = format!("{}?user=app&pass=hunter2", server.url());
    let error = long_timeouts::connect(refused).await.unwrap_err().to_string();
    assert!(error.contains("username or password") && !error.contains("hunter2"), "{error}");
    let url = format!("{}?user=app&pass=secret&namespace=a", server.url());
    let locks = long_timeouts::connect(url).await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn valkey_is_another_name_for_redis() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url().replace("redis://", "valkey://")).await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    assert!(server.has("lock:k").await);
    guard.release().await.unwrap();
}

#[test]
fn white_space_around_a_url_is_dropped_and_its_scheme_has_no_case() {
    for url in [
        " redis://localhost",
        "\u{feff}Redis://localhost:6380/2\r\n",
        "REDISS://localhost\n",
        "redis://localhost?owner=pod-7\n",
        "redis://localhost?db=2 ",
        "unix:///run/redis.sock\n",
        "redlock://h1, h2, h3\n",
        "Redis-Cluster://h1, h2\n",
        "redis-sentinel://h1, h2/orders\n",
        "memory://\n",
    ] {
        builder(url).build().unwrap_or_else(|error| panic!("{url:?}: {error}"));
    }
}

#[tokio::test]
async fn white_space_behind_a_password_is_dropped() {
    let server = RedisServer::start_with(&["--requirepass", "secret"]);
    works(&long_timeouts::connect(format!("{}?pass=secret\r\n", server.url())).await.unwrap()).await;
}

#[test]
fn quotes_around_a_url_are_named() {
    for url in [
        "\"redis://:hunter2@localhost\"",
        "'redis://localhost?namespace=shop'\n",
        "\u{201c}redis://localhost\u{201d}",
        "redis://localhost\"",
    ] {
        let message = refused(builder(url));
        assert!(message.contains("quotes"), "{url}: {message}");
    }
}

/// Programs may hold locks under such a name, so there is a way to write it.
#[tokio::test]
async fn a_namespace_with_encoded_white_space_or_quotes_around_it_is_kept_without_a_warning() {
    let server = RedisServer::start_with(&["--appendonly", "yes"]);
    let log = Warnings::default();
    let _logs = set_default(log.clone());
    for (written, namespace) in [
        ("shop%0A", "shop\n"),
        ("shop%0D%0A", "shop\r\n"),
        ("+shop", " shop"),
        ("%22shop%22", "\"shop\""),
        ("shop%EF%BB%BF", "shop\u{feff}"),
    ] {
        let locks = long_timeouts::connect(format!("{}?namespace={written}", server.url())).await.unwrap();
        let guard = locks.lock("k").acquire().await.unwrap();
        assert!(server.has(&format!("{namespace}:k")).await);
        guard.release().await.unwrap();
    }
    long_timeouts::connect(format!("{}?namespace=the+shop&ttl=5s\n", server.url())).await.unwrap();
    assert_eq!(log.take(), [""; 0]);
}

#[test]
fn a_host_that_is_not_written_as_in_a_url_is_named() {
    for url in ["redis://::1", "redis://app:hunter2@fe80::1:6379/2", "redlock://h1,2001:db8::1"] {
        let message = refused(builder(url));
        assert!(message.contains("`redis://[::1]:6379`"), "{url}: {message}");
    }
    for url in ["localhost", "localhost:6379", "//10.0.0.1:6379/0"] {
        let message = refused(builder(url));
        assert!(message.contains("add `redis://` before the host"), "{url}: {message}");
    }
    for url in ["redis://:hunter2%ff@localhost", "redis://hunter2%e4:a@localhost"] {
        let message = refused(builder(url));
        assert!(message.contains("`%25`"), "{url}: {message}");
    }
}

/// With each character that would have to be percent-encoded in a URL.
const USER: &str = "app:1@x";
const PASSWORD: &str = "hunter2/+%41@:#?&= ~";

#[tokio::test]
async fn the_builders_user_name_and_password_are_taken_as_they_are() {
    let server = RedisServer::start();
    let builder = |url: &str| long_timeouts::builder().url(url);
    let rules = ["ACL", "SETUSER", USER, "on", &format!(">{PASSWORD}"), "~*", "&*", "+@all"];
    server.command::<()>(&rules).await;
    let client = redis::Client::open(server.url()).unwrap();
    let with_user = server.url().replace("://", "://app%3A1%40x@");
    let quorum = format!("redlock://127.0.0.1:{}?restart_delay=0", server.port());
    for builder in [
        builder(&server.url()).username(USER),
        builder(&with_user).username(""),
        builder(&quorum).username(USER),
        long_timeouts::builder().client(client).username(USER),
    ] {
        let locks = builder.password(PASSWORD).connect().await.unwrap();
        let _held = locks.lock("k").acquire().await.unwrap();
        let clients: String = server.command(&["CLIENT", "LIST"]).await;
        assert!(clients.contains(&format!(" user={USER} ")), "{clients}");
        server.command::<()>(&["FLUSHALL"]).await;
        server.command::<()>(&["CLIENT", "KILL", "USER", USER]).await;
    }
    // As where the password is optional.
    works(&builder(&server.url()).password("").connect().await.unwrap()).await;
    let with_line_break = builder(&with_user).password(format!("{PASSWORD}\n")).connect().await;
    let error = with_line_break.unwrap_err().to_string();
    assert!(error.contains("ends with whitespace") && !error.contains("hunter2"), "{error}");
}

#[test]
fn a_user_name_or_password_in_two_places_is_refused() {
    let url = "redis://app:hunter2@localhost";
    let client = || LockManager::builder().client(redis::Client::open(url).unwrap());
    for builder in [builder(url), client(), builder("redis://localhost?pass=hunter2")] {
        let message = refused(builder.password("hunter2"));
        assert!(message.contains("twice") && message.contains("`.password(..)`"), "{message}");
    }
    for builder in [builder(url), client()] {
        let message = refused(builder.username("app"));
        assert!(message.contains("twice") && message.contains("`.username(..)`"), "{message}");
    }
}

#[tokio::test]
async fn the_parameters_of_other_clients_are_ignored_if_they_do_not_matter_for_locks() {
    let server = RedisServer::start();
    for parameters in [
        "family=0",
        "pool_size=100&idle_timeout=180s&",
        "max_retries=-1&min_idle_conns=2&conn_max_lifetime=1.5h",
        "decode_responses=True&encoding=utf-8&health_check_interval=30&retry_on_timeout=true&max_connections=50",
    ] {
        let url = format!("{}?namespace=shop&{parameters}", server.url());
        let guard = long_timeouts::connect(url).await.unwrap().lock("k").acquire().await.unwrap();
        assert!(server.has("shop:k").await, "{parameters}");
        guard.release().await.unwrap();
    }
    for value in ["required", "CERT_REQUIRED"] {
        builder(&format!("rediss://localhost?ssl_cert_reqs={value}")).build().unwrap();
    }
}

#[test]
fn the_parameters_of_other_clients_are_rejected_if_they_may_matter() {
    for (url, reason) in [
        ("redis://localhost?ssl_cert_reqs=required", "`rediss://`"),
        ("rediss://localhost?ssl_cert_reqs=none", "always verifies"),
        ("rediss://localhost?skip_verify=true", "unknown URL parameter"),
        ("redis://localhost?socket_timeout=5", "`response_timeout`"),
        ("redis://localhost?pool_size=5;namespace=shop", "separate parameters with `&`"),
    ] {
        let message = refused(builder(url));
        assert!(message.contains(reason), "{url}: {message}");
    }
}

#[test]
fn an_ignored_value_cannot_swallow_a_database_or_another_server() {
    for query in [
        "family=0/2",
        "health_check_interval=30/1",
        "family=0/2&ttl=5",
        "ssl_cert_reqs=required/2",
        "family=0,redis://other",
        "family=0,other:6379",
    ] {
        let servers =
            ["redis://h", "rediss://h", "redis-sentinel://h/orders", "redlock://a,b,c", "unix:///redis.sock"];
        let connected = servers.map(|server| refused(builder(&format!("{server}?{query}"))));
        let url = format!("redis://h?{query}");
        let opened = [
            distlock::store::RedisStore::open(&url).err(),
            distlock::store::ClusterStore::open([&*url]).err(),
        ];
        for message in connected.into_iter().chain(opened.map(|error| error.expect(query).to_string())) {
            assert!(message.contains("database number before the `?`"), "{query}: {message}");
        }
    }
}

#[tokio::test]
async fn a_slash_is_accepted_in_the_path_and_in_values_that_may_have_one() {
    let server = RedisServer::start();
    let url = format!("{}2?family=0&namespace=shop/eu&owner=pods/7", server.url());
    let _guard = long_timeouts::connect(url).await.unwrap().lock("k").acquire().await.unwrap();
    server.command::<()>(&["SWAPDB", "0", "2"]).await;
    assert!(server.has("shop/eu:k").await);
    distlock::store::RedisStore::open("redis://h?ssl_ca_certs=/etc/ca.pem").unwrap();
}

#[test]
fn pem_data_in_place_of_a_path_is_not_printed() {
    for parameter in ["cacert", "cert", "key"] {
        for data in
            ["-----BEGIN+PRIVATE+KEY-----%0Ahunter2", &format!("LS0tLS1CRUdJT{}", "hunter2".repeat(9))]
        {
            let message = refused(builder(&format!("rediss://localhost?{parameter}={data}")));
            assert!(message.contains("instead of a path"), "{message}");
        }
    }
}
