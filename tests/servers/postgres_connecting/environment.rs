//! The `PG*` variables and `~/.postgresql`. Setting a variable is unsafe, so a child process connects.

use std::{env, process::Command};

use distlock::LockManager;
use test_support::PostgresServer;

use super::{
    SOON, assert_mentions,
    certificates::{Ca, file, named_url, valid_for},
    server_with_password, trusting_server,
};

/// The URL that a child process connects to.
const CHILD_URL: &str = "DISTLOCK_TEST_CHILD_URL";

pub(crate) const CONNECTED: &str = "the child has connected";
const UNVERIFIED: &str = "failed to verify the server's certificate";
const NO_TLS: &str = "the server does not support TLS";

/// Connects in a process that has only these variables, and returns its log and its result.
pub(crate) fn connect_with(server: &PostgresServer, url: &str, variables: &[(&str, &str)]) -> String {
    let output = Command::new(env::current_exe().unwrap())
        .args([
            "--exact",
            "postgres_connecting::environment::variables_fill_the_gaps_in_the_url",
            "--nocapture",
        ])
        .env_clear()
        .envs([(CHILD_URL, url), ("PGCONNECT_TIMEOUT", "20")])
        .env("HOME", server.socket_directory())
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn run_child(url: String) {
    tracing_subscriber::fmt().init();
    match LockManager::builder().url(url).response_timeout(SOON).connect().await {
        Ok(_) => println!("{CONNECTED}"),
        Err(error) => println!("{error}"),
    }
}

#[tokio::test]
async fn variables_fill_the_gaps_in_the_url() {
    if let Ok(url) = env::var(CHILD_URL) {
        return run_child(url).await;
    }
    let server = server_with_password("secret").await;
    let port = server.port().to_string();
    let variables = [
        ("PGHOST", "127.0.0.1"),
        ("PGPORT", &port),
        ("PGUSER", "app"),
        ("PGPASSWORD", "secret"),
        ("PGDATABASE", "missing"),
    ];
    for (url, outcome) in [
        ("postgres://", r#"database "missing" does not exist"#),
        ("postgres:///postgres", CONNECTED),
        ("postgres://127.0.0.1/postgres", CONNECTED),
        ("postgres://:wrong@/postgres", r#"authentication failed for user "app""#),
        ("postgres://other@/postgres", r#"authentication failed for user "other""#),
    ] {
        assert_mentions(&connect_with(&server, url, &variables), outcome);
    }
}

#[test]
fn pgsslrootcert_and_the_default_file_name_the_ca() {
    let ca = Ca::new("ca");
    let server = ca.server("");
    let right = file(&server, "ca.pem", &ca.pem());
    let wrong = file(&server, "other.pem", &Ca::new("other").pem());
    let connect = |parameters: &str, roots: &str| {
        connect_with(&server, &named_url(&server, parameters), &[("PGSSLROOTCERT", roots)])
    };
    assert_mentions(&connect("sslmode=verify-full", &right), CONNECTED);
    assert_mentions(&connect("", &wrong), UNVERIFIED);
    assert_mentions(&connect(&format!("sslrootcert={right}"), &wrong), CONNECTED);
    assert_mentions(&connect("sslmode=disable", &wrong), CONNECTED);

    file(&server, ".postgresql/root.crt", &ca.pem());
    assert_mentions(&connect("sslmode=verify-full", ""), CONNECTED);
    file(&server, ".postgresql/root.crt", &Ca::new("other").pem());
    assert_mentions(&connect("sslmode=require", ""), UNVERIFIED);
}

#[test]
fn the_platforms_cas_are_only_trusted_together_with_the_host_name() {
    let ca = Ca::new("ca");
    let server = ca.server("");
    let roots = file(&server, "platform.pem", &ca.pem());
    let connect = |url: &str| connect_with(&server, url, &[("SSL_CERT_FILE", &roots)]);
    for parameters in ["sslmode=verify-ca", "sslrootcert=system"] {
        assert_mentions(&connect(&named_url(&server, parameters)), CONNECTED);
        assert_mentions(&connect(&format!("{}?{parameters}", server.url())), "not valid for name");
    }
}

#[test]
fn a_platform_without_cas_is_named_as_the_cause() {
    let server = Ca::new("ca").server("");
    let (url, empty) = (named_url(&server, "sslmode=verify-full"), file(&server, "platform.pem", ""));
    assert_mentions(&connect_with(&server, &url, &[("SSL_CERT_FILE", &empty)]), "install `ca-certificates`");
}

#[test]
fn neither_the_url_nor_pgsslmode_turns_off_the_others_verification() {
    let server = trusting_server(&[]);
    let roots = format!("sslrootcert={}", file(&server, "ca.pem", &Ca::new("ca").pem()));
    for (parameters, mode, outcome) in [
        ("", "require", NO_TLS),
        ("sslmode=disable", "require", CONNECTED),
        ("sslmode=disable", "verify-full", NO_TLS),
        ("sslmode=verify-full", "disable", NO_TLS),
        (&roots, "disable", NO_TLS),
        ("", "verify_full", "unsupported value for PGSSLMODE"),
    ] {
        assert_mentions(
            &connect_with(&server, &named_url(&server, parameters), &[("PGSSLMODE", mode)]),
            outcome,
        );
    }

    let server = Ca::new("ca").server("");
    let url = named_url(&server, "sslmode=require");
    assert_mentions(&connect_with(&server, &url, &[("PGSSLMODE", "verify-full")]), UNVERIFIED);
}

#[tokio::test]
async fn variables_may_contain_pem_data_as_in_sqlx() {
    let ca = Ca::new("ca");
    let server = ca.server("hostssl all app 127.0.0.1/32 cert");
    server.execute("CREATE ROLE app SUPERUSER LOGIN").await;
    let (url, roots) = (named_url(&server, "user=app&sslmode=verify-full"), ca.pem());
    let client = ca.sign(&valid_for("app"));
    let connect = |key: &str| {
        let variables = [("PGSSLROOTCERT", &*roots), ("PGSSLCERT", &client.certificate), ("PGSSLKEY", key)];
        connect_with(&server, &url, &variables)
    };
    assert_mentions(&connect(&client.key), CONNECTED);

    let output = connect(&client.key.replace('\n', r"\n"));
    assert_mentions(&output, "`sslkey` has no private key");
    assert!(!output.contains(client.key.lines().nth(1).unwrap()), "{output}");
}

#[test]
fn pem_data_in_base64_is_not_printed() {
    let encoded = "LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tClRoaXNJc09ubHlBVGVzdFRoaXNJc09ubHlBVGVzdAo";
    let (server, certificate) = (trusting_server(&[]), Ca::new("ca").pem());
    for variables in [
        &[("PGSSLCERT", &*certificate), ("PGSSLKEY", encoded)][..],
        &[("PGSSLCERT", encoded)],
        &[("PGSSLROOTCERT", encoded)],
    ] {
        let output = connect_with(&server, &server.url(), variables);
        assert!(output.contains("base64") && !output.contains(&encoded[40..]), "{output}");
    }
}

#[test]
fn an_invalid_variable_is_named() {
    let server = trusting_server(&[]);
    for variable in [
        "PGCONNECT_TIMEOUT",
        "PGCHANNELBINDING",
        "PGSSLCRL",
        "PGSERVICE",
        "PGSSLCERTMODE",
        "PGSSLMAXPROTOCOLVERSION",
    ] {
        assert_mentions(&connect_with(&server, &server.url(), &[(variable, "x")]), variable);
    }
}

#[test]
fn an_unknown_parameter_is_logged_unless_it_may_be_part_of_a_password() {
    let server = trusting_server(&[]);
    let output = connect_with(&server, &format!("{}?flavour=hunter&pool_timeout=2", server.url()), &[]);
    assert_mentions(&output, CONNECTED);
    assert_mentions(&output, "flavour");
    assert!(!output.contains("hunter") && !output.contains("pool_timeout"), "{output}");

    let output = connect_with(&server, &format!("{}?password=a&hunter", server.url()), &[]);
    assert_mentions(&output, "ignoring an unknown parameter");
    assert!(!output.contains("hunter"), "{output}");
}

#[test]
fn a_missing_file_in_pgsslcert_is_ignored_with_a_warning() {
    let server = trusting_server(&[]);
    let missing = server.socket_directory().join("missing.crt").display().to_string();
    let output = connect_with(&server, &server.url(), &[("PGSSLCERT", &missing)]);
    assert_mentions(&output, CONNECTED);
    assert_mentions(&output, "the file in PGSSLCERT does not exist; connecting without a client certificate");
}

#[test]
fn the_default_revocation_list_is_not_ignored() {
    let ca = Ca::new("ca");
    let server = ca.server("");
    file(&server, ".postgresql/root.crl", "");
    assert_mentions(&connect_with(&server, &server.url(), &[]), CONNECTED);
    file(&server, ".postgresql/root.crt", &ca.pem());
    let output = connect_with(&server, &named_url(&server, "sslmode=verify-full"), &[]);
    assert_mentions(&output, "`~/.postgresql/root.crl` is not supported");
}

#[tokio::test]
async fn a_connection_string_in_pghost_is_rejected_without_being_shown() {
    let server = trusting_server(&[]);
    // With `hostaddr`, no name is resolved even if the host is accepted.
    let url = format!("postgres://postgres@:{}/postgres?hostaddr=127.0.0.1", server.port());
    let output = connect_with(&server, &url, &[("PGHOST", "db.test;Password=hunter2")]);
    assert_mentions(&output, "invalid PGHOST: a host contains `=` or `;`");
    assert!(!output.contains("hunter2"), "{output}");
}
