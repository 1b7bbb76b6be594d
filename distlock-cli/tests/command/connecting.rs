//! Credentials and certificates that are passed outside the URL, and the errors of a failed connection.

use std::{fs, net::TcpListener};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use test_support::{RedisServer, free_port};

use crate::process::{distlock_at, outcome, refusing_port};

/// Contains the characters that are special in URLs or in form encoding.
const PASSWORD: &str = "s3cret/+%2F&=?#@: \u{e9}";

#[tokio::test]
async fn a_password_in_the_environment_is_taken_as_it_is() {
    let server = RedisServer::start();
    let rules = ["on", &format!(">{PASSWORD}"), "~*", "&*", "+@all"];
    server.command::<()>(&[&["ACL", "SETUSER", "shop/app"], &rules[..]].concat()).await;
    server.command::<()>(&["CONFIG", "SET", "requirepass", PASSWORD]).await;
    let with_parameters = format!("{}?namespace=shop", server.url());
    for url in [&server.url(), &with_parameters] {
        for user in ["", "shop/app"] {
            for arguments in [&["run", "order:42", "--", "true"][..], &["ls"]] {
                let mut command = distlock_at(url, arguments);
                command.env("DISTLOCK_USERNAME", user).env("DISTLOCK_PASSWORD", PASSWORD);
                let outcome = outcome(&mut command).await;
                assert_eq!((outcome.status, &*outcome.stderr), (0, ""), "{url} {user:?} {arguments:?}");
            }
        }
    }
    let url = server.url().replace("://", "://:other@");
    let outcome = outcome(distlock_at(&url, &["ls"]).env("DISTLOCK_PASSWORD", PASSWORD)).await;
    assert_eq!(outcome.status, 64, "there are two passwords: {}", outcome.stderr);
    assert!(!outcome.stderr.contains("s3cret") && !outcome.stderr.contains("other"), "{}", outcome.stderr);
}

#[tokio::test]
async fn a_line_break_in_a_namespace_needs_percent_encoding() {
    let server = RedisServer::start();
    server.command::<()>(&["SET", "shop\n:k", "x"]).await;
    for (namespace, status) in [("shop\n", 64), ("shop%0A", 0)] {
        let url = format!("{}?namespace={namespace}", server.url());
        let outcome = outcome(&mut distlock_at(&url, &["who", "k"])).await;
        assert_eq!((outcome.status, outcome.stderr.is_empty()), (status, status == 0), "{}", outcome.stderr);
    }
}

#[tokio::test]
async fn every_subcommand_warns_about_a_key_with_whitespace_around_it() {
    let server = RedisServer::start();
    for (key, expected) in [("job\r", 1), (" job", 1), ("\u{feff}job", 1), ("nightly job", 0)] {
        for (arguments, status) in [
            (&["run", key, "--", "true"][..], 0),
            (&["run", "other", "--and", key, "--", "true"], 0),
            (&["wait", key], 0),
            (&["who", key], 1),
            (&["break", key, "--yes"], 1),
            (&["forget", key], 1),
        ] {
            let outcome = outcome(&mut distlock_at(&server.url(), arguments)).await;
            let warnings =
                outcome.stderr.matches(&format!("the key {key:?} starts or ends with whitespace")).count();
            assert_eq!((outcome.status, warnings), (status, expected), "{arguments:?}: {}", outcome.stderr);
        }
    }
}

#[tokio::test]
async fn advice_about_a_url_names_flags_and_variables_instead_of_methods() {
    let (_reserved, port) = refusing_port();
    for (login, rest, expected) in [
        (":a/b@", "", "or set DISTLOCK_PASSWORD;"),
        ("other@", "", "by DISTLOCK_USERNAME or"),
        (":other@", "", "by DISTLOCK_PASSWORD or"),
        ("", "#insecure", "pass the server's CA to `--cacert`"),
        ("", "?sni=localhost", "by both the command line and URL parameters"),
    ] {
        let url = format!("rediss://{login}127.0.0.1:{port}{rest}");
        let mut command = distlock_at(&url, &["--sni", "localhost", "ls"]);
        let outcome =
            outcome(command.env("DISTLOCK_USERNAME", "app").env("DISTLOCK_PASSWORD", PASSWORD)).await;
        assert!(outcome.status == 64 && outcome.stderr.contains(expected), "{url}: {}", outcome.stderr);
    }
}

#[tokio::test]
async fn only_run_needs_the_risk_of_an_evicting_server_to_be_accepted() {
    let server = RedisServer::start_with(&["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"]);
    let (url, run) = (server.url_with_long_timeouts(), ["run", "k", "--once", "1h", "--", "echo", "ran"]);
    let rejected = outcome(&mut distlock_at(&url, &run)).await;
    assert!(rejected.status != 0 && rejected.stdout.is_empty(), "{}", rejected.stdout);
    assert!(rejected.stderr.contains("`accept_risk=eviction`"), "{}", rejected.stderr);
    let accepted = outcome(&mut distlock_at(&format!("{url}&accept_risk=eviction"), &run)).await;
    assert_eq!((accepted.status, &*accepted.stdout, &*accepted.stderr), (0, "ran\n", ""));

    for arguments in [["ls", "--done"], ["who", "k"]] {
        let shown = outcome(&mut distlock_at(&url, &arguments)).await;
        assert!(shown.stderr.is_empty() && shown.stdout.contains('k'), "{}{}", shown.stdout, shown.stderr);
    }
    let (status, report) = crate::doctor::report(&url).await;
    assert_eq!((status, crate::doctor::check(&report, "eviction").0), (1, "broken"), "{report}");
    assert_eq!(crate::doctor::check(&report, "persistence").0, "weak", "{report}");
}

/// Enables mutual TLS on the server and returns its URL. Writes a CA, a certificate for `redis.internal` and
/// its private key to the server's directory.
async fn with_tls(server: &RedisServer) -> String {
    let mut params = CertificateParams::new(Vec::new()).expect("parameters");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "authority");
    let ca_issuer = KeyPair::generate().expect("a key");
    let ca_issuer = CertifiedIssuer::self_signed(params, ca_issuer).expect("an authority");
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(["redis.internal".to_owned()]).expect("parameters");
    let certificate = params.signed_by(&key, &ca_issuer).expect("a certificate");
    let texts = [ca_issuer.pem(), certificate.pem(), key.serialize_pem()];
    let settings = ["tls-ca-cert-file", "tls-cert-file", "tls-key-file"];
    for ((setting, file), text) in settings.iter().zip(FILES).zip(texts) {
        let file = server.directory().join(file);
        fs::write(&file, text).expect("a file");
        server.command::<()>(&["CONFIG", "SET", setting, file.to_str().expect("UTF-8")]).await;
    }
    let port = free_port();
    server.command::<()>(&["CONFIG", "SET", "tls-port", &port.to_string()]).await;
    // On a busy machine, a TLS handshake can take seconds.
    format!("rediss://127.0.0.1:{port}/?connect_timeout=30s&response_timeout=30s")
}

const FILES: [&str; 3] = ["ca.pem", "app.pem", "app.key"];

#[tokio::test]
async fn a_server_with_certificates_is_reached_and_what_is_missing_is_named() {
    let server = RedisServer::start();
    let url = with_tls(&server).await;
    let (ca, app) = (&["--cacert", "ca.pem"][..], &["--cert", "app.pem", "--key", "app.key"][..]);
    let name = &["--sni", "redis.internal"][..];
    let plain = server.url();
    for (url, flags, status, expected) in [
        (&url, &[ca, app, name][..], 0, ""),
        (&url, &[app, name], 69, "set the CA that signed it with `--cacert`"),
        (&url, &[ca, app], 69, "a name that it is valid for with `--sni`"),
        (&url, &[ca, name], 69, "set it with `--cert` and `--key`"),
        (&url, &[&["--cert", "app.pem"]], 64, "`--cert` and `--key` must be used together"),
        (&url, &[&["--cacert", "gone.pem"]], 64, "failed to read `gone.pem`: No such file"),
        (&url, &[&["--cert", "app.pem", "--key", "-----BEGIN PRIVATE KEY-----"]], 64, "instead of a path"),
        (&url, &[&["--cacert", "app.key"]], 64, "the CA passed on the command line is not in PEM format"),
        (&plain, &[ca], 64, "`--sni` require a TLS URL, such as `rediss://host`"),
    ] {
        let flags = flags.concat();
        for arguments in [&["run", "order:42", "--", "true"][..], &["ls"]] {
            let mut command = distlock_at(url, &[&flags[..], arguments].concat());
            let outcome = outcome(command.current_dir(server.directory())).await;
            assert_eq!(outcome.status, status, "{flags:?} {arguments:?}: {}", outcome.stderr);
            assert!(outcome.stderr.contains(expected), "{flags:?} {arguments:?}: {}", outcome.stderr);
            assert!(!outcome.stderr.contains("(..)"), "{flags:?} {arguments:?}: {}", outcome.stderr);
        }
    }
}

#[tokio::test]
async fn no_subcommand_shows_the_key_of_a_connection_string() {
    // The field is repeated, so that a Redlock URL fails before it resolves a name even if its hosts are accepted.
    for (url, advice) in [
        ("a.test:6380,password=hunter2=,ssl=True", "`rediss://:ACCESS_KEY@a.test:6380`"),
        ("redlock://a.test,pwd=hunter2,pwd=hunter2", "a host contains `=` or `;`"),
    ] {
        for arguments in [&["run", "k", "--", "true"][..], &["ls"], &["who", "k"], &["doctor"]] {
            let outcome = outcome(&mut distlock_at(url, arguments)).await;
            let output = outcome.stdout + &outcome.stderr;
            assert_eq!(outcome.status, 64, "{output}");
            assert!(output.contains(advice) && !output.contains("hunter2"), "{output}");
        }
    }
}

#[tokio::test]
async fn a_timeout_while_connecting_gives_its_advice_once() {
    let silent = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let [one, other] = silent.each_ref().map(|listener| listener.local_addr().expect("its address"));
    let mut repeated = Vec::new();
    for server in [
        format!("redis://{one}"),
        format!("rediss://{one}"),
        format!("redis-cluster://{one}"),
        format!("redis-sentinel://{one},{other}/primary"),
    ] {
        let url = format!("{server}?response_timeout=100ms&connect_timeout=1s");
        let outcome = outcome(&mut distlock_at(&url, &["ls"])).await;
        assert!(
            outcome.status == 69 && outcome.stderr.contains("`response_timeout`"),
            "{url}: {}",
            outcome.stderr
        );
        if outcome.stderr.matches("`response_timeout`").count() > 1 {
            repeated.push(outcome.stderr);
        }
    }
    assert!(repeated.is_empty(), "{repeated:#?}");
}
