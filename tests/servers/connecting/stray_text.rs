//! Stray text in a URL never becomes part of a lock's name, on any store.

use distlock::{
    LockError, LockManager,
    store::{ClusterStore, FileStore, PostgresStore, RedisStore},
};
use test_support::{PostgresServer, RedisServer, TempDir};

use super::SOON;

/// A URL of each kind. `build` does not connect, so the servers and the directory do not have to exist.
const URLS: [&str; 10] = [
    "memory://",
    "file:///srv/locks",
    "postgres://app:hunter2@db.test/shop",
    "postgres://app:hunter2@db.test",
    "redis://:hunter2@redis.test/2",
    "redis://redis.test",
    "unix:///run/redis.sock",
    "redis-cluster://one.test,two.test",
    "redis-sentinel://one.test,two.test/shop",
    "redlock://one.test,two.test,three.test",
];

#[track_caller]
fn assert_rejected(url: &str, cause: &str, encoded: &str) {
    let Err(error) = LockManager::builder().url(url).build() else { panic!("{url:?} was accepted") };
    let message = error.to_string();
    assert!(matches!(error, LockError::Config { .. }), "{url:?}: {message}");
    assert!(message.contains(cause) && message.contains(&format!("`{encoded}`")), "{url:?}: {message}");
    assert!(!message.contains("hunter2"), "{message}");
}

#[test]
fn every_store_rejects_stray_text_with_its_cause_and_its_encoding() {
    for (text, cause, encoded) in [
        (" # shared", "a comment", "%23"),
        ("\t#shared", "a comment", "%23"),
        (" #12 is the ticket", "a comment", "%23"),
        (" # why? see /etc/shop", "a comment", "%23"),
        (" #?namespace=old", "a comment", "%23"),
        ("?namespace=shop # prod", "a comment", "%23"),
        ("?namespace=shop # ask ops@example.test", "a comment", "%23"),
        ("?namespace=shop#prod", "a comment", "%23"),
        ("?owner=web # &namespace=old", "a comment", "%23"),
        ("?namespace=shop& # prod", "a comment", "%23"),
        ("?namespace=shop?ttl=10s", "a second `?`", "%3F"),
        ("?owner=web?namespace=shop", "a second `?`", "%3F"),
        ("?password=hunter2?namespace=shop", "a second `?`", "%3F"),
        ("?namespace=shop?", "a second `?`", "%3F"),
        ("??namespace=shop", "a second `?`", "%3F"),
        ("&ttl=10s", "start with `&`", "%26"),
        ("&ttl=10s?namespace=shop", "start with `&`", "%26"),
        ("?namespace=shop;ttl=10s", "another parameter", "%3D"),
        (r"?namespace=shop\&ttl=20s", "a shell", "%5C"),
        (r"?namespace=shop\&", "a shell", "%5C"),
        (r"?owner=web\&namespace=shop", "a shell", "%5C"),
        (r"?namespace\=shop\&ttl\=20s", "a shell", "%5C"),
        (r"?namespace=shop\u0026ttl=20s", "a JSON parser", "%5C"),
        (r"?namespace=shop\u0026", "a JSON parser", "%5C"),
        (r"?namespace\u003dshop\u0026ttl\u003d20s", "a JSON parser", "%5C"),
        (r"?owner=web\u0026namespace=shop", "a JSON parser", "%5C"),
        (r"?schema=public\u0026namespace=shop", "a JSON parser", "%5C"),
        (r"?application_name=web\u0026namespace=shop", "a JSON parser", "%5C"),
        (r"?password=hunter2\u0026namespace=shop", "a JSON parser", "%5C"),
        (r"?pass=hunter2\u0026db=2", "a JSON parser", "%5C"),
        (r"\?namespace=shop", "a shell", "%5C"),
        ("?namespace=shop\r", "Windows line endings", "%0D"),
        ("?namespace=shop\r&ttl=10s", "Windows line endings", "%0D"),
        ("?namespace=shop\n", "a line break", "%0A"),
        ("?namespace=shop\nPORT=80", "a line break", "%0A"),
        ("?namespace=shop ", "ends with whitespace", "%20"),
        ("?namespace= shop", "starts with whitespace", "%20"),
        ("?namespace=shop\u{a0}", "invisible character", "%C2%A0"),
        ("?namespace=\"shop\"", "a quote", "%22"),
        ("?namespace=shop'", "a quote", "%27"),
        ("\"", "quotes", "%22"),
    ] {
        for url in URLS {
            assert_rejected(&format!("{url}{text}"), cause, encoded);
        }
    }
    for url in URLS {
        assert_rejected(&format!("'{url}?namespace=shop'"), "quotes", "%27");
    }
}

#[test]
fn whitespace_between_a_directory_and_its_parameters_is_rejected() {
    assert_rejected("file:///srv/locks ?ttl=10s", "path ends with whitespace", "%20");
    assert_rejected("file:///srv/locks\r?ttl=10s", "Windows line endings", "%0D");
}

#[test]
fn a_store_that_is_opened_directly_rejects_a_comment() {
    let file = FileStore::open("file:///srv/locks # shared").unwrap_err();
    let postgres = PostgresStore::open("postgres://db.test/shop # shared").unwrap_err();
    for error in [file, postgres] {
        assert!(error.to_string().contains("a comment"), "{error}");
    }
}

#[test]
fn a_store_that_is_opened_directly_rejects_a_namespace() {
    for opened in [
        RedisStore::open("redis://redis.test?namespace=shop").map(drop),
        ClusterStore::open(["redis://redis.test?namespace=shop"]).map(drop),
        PostgresStore::open("postgres://db.test/shop?namespace=shop").map(drop),
        FileStore::open("file:///srv/locks?namespace=shop").map(drop),
    ] {
        let Err(LockError::Config { reason, .. }) = &opened else { panic!("{opened:?}") };
        assert!(reason.contains("`.namespace(..)`"), "{reason}");
    }
}

#[test]
fn the_builder_rejects_whitespace_and_quotes_around_a_namespace() {
    let build = |namespace| LockManager::builder().url("memory://").namespace(namespace).build();
    for (namespace, cause) in [
        ("shop\n", "ends with a line break"),
        ("shop\r", "Windows line endings"),
        (" shop", "starts with whitespace"),
        ("\u{feff}shop", "invisible character"),
        ("\"shop\"", "a quote"),
    ] {
        let built = build(namespace);
        let Err(LockError::Config { reason, .. }) = &built else { panic!("{built:?}") };
        assert!(reason.contains(cause) && reason.contains("`.verbatim_namespace(..)`"), "{reason}");
    }
    for namespace in ["", "my shop", "o'brien", "c#"] {
        build(namespace).unwrap();
    }
}

#[tokio::test]
async fn records_under_a_namespace_with_a_line_break_stay_reachable() {
    let server = RedisServer::start();
    let url = server.url_with_long_timeouts();
    server.command::<()>(&["SET", "shop\n:{k}\u{1f}d", "019b5a3c-5f3f-8d2c-9d0e-0123456789ab web-1"]).await;
    for builder in [
        LockManager::builder().url(format!("{url}&namespace=shop%0A")),
        LockManager::builder().store(RedisStore::open(&url).unwrap()).verbatim_namespace("shop\n"),
    ] {
        let outcome = builder.build().unwrap().lock("{k}").once(SOON).acquire_once().await;
        assert!(matches!(outcome, Err(LockError::AlreadyDone { .. })), "{outcome:?}");
    }
}

#[test]
fn a_password_is_not_checked_for_stray_text() {
    for url in [
        "postgres://app:a #b&c=d@db.test/shop",
        "postgres://db.test/shop?password=a #b?c=d",
        "redis://:a&ttl=b@redis.test",
        "redis://redis.test?pass=a?b=c",
        r"postgres://app:a\&b\u0026ttl=c@db.test/shop",
        r"postgres://db.test/shop?password=a\&namespace=shop",
        r"redis://redis.test?pass=a\u0026b=c\u0026",
    ] {
        LockManager::builder().url(url).build().unwrap_or_else(|error| panic!("{url}: {error}"));
    }
}

#[test]
fn a_backslash_that_escapes_no_separator_is_accepted() {
    for url in [
        r"file:///C:\locks\?namespace=shop&ttl=10s",
        r"file:///C:\Users\u0026\locks?namespace=shop",
        r"postgres://db.test/shop?application_name=C:\Users\u0026\shop.exe&namespace=shop",
        r"memory://?owner=DOMAIN\web&namespace=shop\eu",
    ] {
        LockManager::builder().url(url).build().unwrap_or_else(|error| panic!("{url}: {error}"));
    }
}

#[tokio::test]
async fn a_directory_keeps_the_characters_that_are_part_of_its_name() {
    let parent = TempDir::new();
    for name in ["c#", "job #12", "R&D"] {
        std::fs::create_dir(parent.path().join(name)).unwrap();
    }
    for (written, name) in [
        ("c#/a#b", "c#/a#b"),
        ("job #12/locks", "job #12/locks"),
        ("R&D/year=2030", "R&D/year=2030"),
        ("o'brien", "o'brien"),
        ("locks %23 shared", "locks # shared"),
        ("locks%26ttl=10s", "locks&ttl=10s"),
        ("locks%20?ttl=10s", "locks "),
        ("trimmed \r\n", "trimmed"),
    ] {
        let url = format!("file://{}/{written}", parent.path().display());
        LockManager::builder().url(url).response_timeout(SOON).connect().await.unwrap();
        assert!(parent.path().join(name).is_dir(), "{written:?}");
    }
}

/// A rolling deployment relies on this, if its earlier processes have stray text in their namespace.
#[tokio::test]
async fn an_encoded_character_is_part_of_the_namespace_on_every_store() {
    let (directory, redis, postgres) = (TempDir::new(), RedisServer::start(), PostgresServer::start());
    let builder = |url: String| LockManager::builder().url(url).connect_timeout(SOON).response_timeout(SOON);
    for url in [directory.lock_url(), redis.url(), postgres.url()] {
        for (written, namespace) in [
            ("shop %23 prod", "shop # prod"),
            ("shop%3Fttl=10s", "shop?ttl=10s"),
            ("shop%0D", "shop\r"),
            ("shop%5C&ttl=20s", r"shop\"),
            ("shop%5Cu0026ttl=20s", r"shop\u0026ttl=20s"),
        ] {
            let by_builder = builder(url.clone()).verbatim_namespace(namespace).connect().await.unwrap();
            let by_url = builder(format!("{url}?namespace={written}")).connect().await.unwrap();
            let _held = by_builder.lock("job").acquire().await.unwrap();
            assert!(by_url.lock("job").acquire_or_none().await.unwrap().is_none(), "{url}: {written}");
        }
    }
}
