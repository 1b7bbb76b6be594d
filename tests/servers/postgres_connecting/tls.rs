//! `sslmode`, certificates and channel binding.

use std::{
    io::{Read, Write},
    net::TcpListener,
    sync::Arc,
    thread,
    time::Duration,
};

use distlock::StoreErrorKind;
use rcgen::{BasicConstraints, IsCa};
use rustls::{
    ServerConfig, ServerConnection,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use test_support::{DelayingProxy, Delays, PostgresServer};

use super::{
    assert_mentions,
    certificates::{Ca, FIXTURE_CA, HOST, Identity, expired_for, file, named_url, valid_for},
    config_error, connect, connect_error, kind, observe, patient,
};

const UNVERIFIED: &str = "failed to verify the server's certificate";

async fn assert_refused(url: &str, reason: &str) {
    let error = connect_error(url).await;
    assert_mentions(&error, reason);
    assert_eq!(kind(&error), StoreErrorKind::Refused, "{url}: {error}");
}

#[tokio::test]
async fn modes_without_verification_accept_any_certificate() {
    let ca = Ca::new("ca");
    let server = ca.sign(&expired_for("other.test")).server(&ca.pem(), "");
    for (parameters, is_encrypted) in [
        ("", "true"),
        ("sslmode=disable", "false"),
        ("sslmode=allow", "true"),
        ("sslmode=prefer", "true"),
        ("sslmode=require", "true"),
        ("sslmode=no-verify", "true"),
        ("sslmode=require&ssl=true", "true"),
        ("sslmode=disable&ssl=true", "true"),
        ("sslmode=require&sslaccept=accept_invalid_certs", "true"),
    ] {
        assert_eq!(
            observe(&server, &named_url(&server, parameters), "ssl").await,
            is_encrypted,
            "{parameters}"
        );
    }
}

/// In <https://github.com/windmill-labs/windmill/issues/2858>, a URL with `sslmode=verify-full` was rejected,
/// because tokio-postgres does not know that mode.
#[tokio::test]
async fn a_url_with_verify_full_connects() {
    let ca = Ca::new("ca");
    let server = ca.server("");
    // Like the bundle of RDS, the file has several CAs.
    let roots = file(&server, "bundle.pem", &(Ca::new("other").pem() + &ca.pem()));
    for parameters in [
        format!("sslmode=verify-full&sslrootcert={roots}"),
        format!("ssl-mode=VERIFY-FULL&ssl-ca={roots}"),
        format!("sslaccept=strict&sslcert={roots}"),
    ] {
        assert_eq!(observe(&server, &named_url(&server, &parameters), "ssl").await, "true");
    }
}

#[tokio::test]
async fn only_verify_full_checks_the_host_name() {
    let ca = Ca::new("ca");
    let server = ca.server("");
    let by_address = format!("{}?sslrootcert={}", server.url(), file(&server, "ca.pem", &ca.pem()));
    connect(&format!("{by_address}&sslmode=require")).await;
    connect(&format!("{by_address}&sslmode=verify-ca")).await;
    assert_refused(&format!("{by_address}&sslmode=verify-full"), "not valid for name").await;
    assert_refused(&format!("{by_address}&sslaccept=strict"), "not valid for name").await;
}

/// Returns settings that require verification, alone and combined with weaker settings.
fn verifying_settings(roots: &str) -> Vec<String> {
    let modes = ["disable", "allow", "prefer", "require", "no-verify", "verify-ca", "verify-full"];
    let others = [
        "sslmode=verify-ca",
        "sslmode=verify-full",
        "sslmode=verify-full&ssl=false",
        "sslmode=verify-full&sslaccept=accept_invalid_certs",
        "sslrootcert=system",
        "ssl=true",
        "sslaccept=strict",
        "sslmode=disable&sslaccept=strict",
    ];
    let with_roots = modes.map(|mode| format!("sslmode={mode}&sslrootcert={roots}"));
    let alone = [format!("sslrootcert={roots}"), format!("sslcert={roots}")];
    with_roots.into_iter().chain(alone).chain(others.map(str::to_owned)).collect()
}

#[tokio::test]
async fn every_verifying_setting_rejects_an_unknown_ca() {
    let server = Ca::new("ca").server("");
    for parameters in verifying_settings(&file(&server, "other.pem", &Ca::new("other").pem())) {
        assert_refused(&named_url(&server, &parameters), UNVERIFIED).await;
    }
}

#[tokio::test]
async fn no_setting_that_requires_tls_falls_back_to_plain_text() {
    let server = PostgresServer::start();
    let mut settings = verifying_settings(&file(&server, "ca.pem", &Ca::new("ca").pem()));
    settings.extend(["sslmode=require", "sslmode=disable&ssl=true", "requiressl=1"].map(str::to_owned));
    for parameters in settings {
        assert_refused(&named_url(&server, &parameters), "the server does not support TLS").await;
    }
    assert_refused(&named_url(&server, "channel_binding=require"), "channel binding").await;
}

#[tokio::test]
async fn an_expired_certificate_is_rejected() {
    let ca = Ca::new("ca");
    let server = ca.sign(&expired_for(HOST)).server(&ca.pem(), "");
    let roots = file(&server, "ca.pem", &ca.pem());
    assert_refused(&named_url(&server, &format!("sslmode=verify-ca&sslrootcert={roots}")), "expired").await;
}

#[tokio::test]
async fn a_self_signed_certificate_is_trusted_only_if_it_is_the_sslrootcert() {
    let identity = Identity::self_signed(valid_for(HOST));
    let server = identity.server(&identity.certificate, "");
    let same =
        format!("sslmode=verify-full&sslrootcert={}", file(&server, "same.pem", &identity.certificate));
    connect(&named_url(&server, &same)).await;
    assert_refused(&format!("{}?{same}", server.url()), "not valid for name").await;

    let other = file(&server, "other.pem", &Identity::self_signed(valid_for(HOST)).certificate);
    assert_refused(&named_url(&server, &format!("sslrootcert={other}")), UNVERIFIED).await;
}

#[tokio::test]
async fn an_expired_self_signed_certificate_is_rejected() {
    let identity = Identity::self_signed(expired_for(HOST));
    let server = identity.server(&identity.certificate, "");
    let roots = file(&server, "same.pem", &identity.certificate);
    assert_refused(&named_url(&server, &format!("sslrootcert={roots}")), "expired").await;
}

#[tokio::test]
async fn a_client_certificate_logs_in() {
    let ca = Ca::new("ca");
    let server = ca.server("hostssl all app 127.0.0.1/32 cert");
    server.execute("CREATE ROLE app SUPERUSER LOGIN").await;
    let url_with = |ca: &Ca| {
        let Identity { certificate, key } = ca.sign(&valid_for("app"));
        let (certificate, key) = (file(&server, "app.crt", &certificate), file(&server, "app.key", &key));
        named_url(&server, &format!("user=app&sslcert={certificate}&sslkey={key}"))
    };
    assert_eq!(observe(&server, &url_with(&ca), "client_dn").await, "/CN=app");
    assert_refused(&named_url(&server, "user=app"), "requires a valid client certificate").await;
    assert_refused(&(url_with(&ca) + "&sslcertmode=disable"), "requires a valid client certificate").await;
    // The server's TLS alert can be lost when it resets the connection, so the message varies.
    connect_error(&url_with(&Ca::new("other"))).await;
}

#[tokio::test]
async fn a_renewed_client_certificate_needs_a_new_manager_and_the_error_says_so() {
    let ca = Ca::new("ca");
    let server = ca.server("hostssl all app 127.0.0.1/32 cert");
    server.execute("CREATE ROLE app SUPERUSER LOGIN").await;
    let install = |Identity { certificate, key }| {
        let (certificate, key) = (file(&server, "app.crt", &certificate), file(&server, "app.key", &key));
        named_url(&server, &format!("user=app&sslcert={certificate}&sslkey={key}"))
    };
    // Without distance, the server's reset can arrive while the client is still writing, and hide the TLS alert.
    let delays = Delays { round_trip: Duration::from_millis(100), ..Delays::default() };
    let distant = DelayingProxy::to(server.port(), delays).await;
    let url = install(ca.sign(&expired_for("app")));
    let url = url.replacen(&format!(":{}/", server.port()), &format!(":{}/", distant.port()), 1);
    let locks = patient(&url).build().unwrap();
    install(ca.sign(&valid_for("app")));
    assert_mentions(&locks.lock("k").acquire().await.unwrap_err(), "only once, so restart the process");
    connect(&url).await;
}

#[tokio::test]
async fn required_channel_binding_needs_scram_over_tls() {
    let server = Ca::new("ca").server("host all app 127.0.0.1/32 scram-sha-256");
    server.execute("CREATE ROLE app SUPERUSER LOGIN PASSWORD 'secret'").await;
    let url = named_url(&server, "channel_binding=require");
    connect(&format!("{url}&user=app&password=secret&sslmode=require")).await;
    assert_refused(&format!("{url}&user=app&password=secret&sslmode=disable"), "channel binding").await;
    // The server trusts `postgres` without SCRAM, as an impostor would.
    assert_refused(&format!("{url}&sslmode=require"), "channel binding").await;
}

#[tokio::test]
async fn prefer_falls_back_if_the_server_only_accepts_the_role_without_tls() {
    let server = Ca::new("ca").server("hostnossl all app 127.0.0.1/32 password");
    server.execute("CREATE ROLE app SUPERUSER LOGIN PASSWORD 'secret'").await;
    let url = named_url(&server, "user=app");
    assert_eq!(observe(&server, &format!("{url}&password=secret"), "ssl").await, "false");
    assert_refused(&format!("{url}&password=wrong"), "password authentication failed").await;
    assert_refused(&format!("{url}&password=secret&sslmode=require"), "pg_hba.conf").await;
}

#[tokio::test]
async fn a_version_1_certificate_works_unless_it_has_to_be_verified() {
    let server = Identity::version_1().server(FIXTURE_CA, "host all app 127.0.0.1/32 scram-sha-256");
    for version in ["TLSv1.2", "TLSv1.3"] {
        for mode in ["prefer", "require"] {
            let url = named_url(&server, &format!("sslmode={mode}&ssl_max_protocol_version={version}"));
            assert_eq!(observe(&server, &url, "coalesce(version, 'none')").await, version, "{url}");
        }
    }
    server.execute("CREATE ROLE app SUPERUSER LOGIN PASSWORD 'secret'").await;
    connect(&named_url(&server, "user=app&password=secret&channel_binding=require")).await;

    let roots = file(&server, "ca.pem", FIXTURE_CA);
    assert_refused(&named_url(&server, &format!("sslrootcert={roots}")), "X.509 version 1").await;
}

/// Channel binding relies on the handshake's signature, which distlock verifies by itself for version 1.
#[tokio::test]
async fn a_version_1_certificate_is_rejected_if_the_server_lacks_its_key() {
    #[allow(deprecated, reason = "distlock uses the same provider")]
    let provider = Arc::new(ring::default_provider());
    let certificate = CertificateDer::from_pem_slice(Identity::version_1().certificate.as_bytes()).unwrap();
    let other_key = PrivateKeyDer::from_pem_slice(include_bytes!("fixtures/other.key")).unwrap();
    let identity =
        CertifiedKey::new(vec![certificate], provider.key_provider.load_private_key(other_key).unwrap());
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config =
        Arc::new(config.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(identity))));
    for version in ["TLSv1.2", "TLSv1.3"] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = PostgresServer::url_at(listener.local_addr().unwrap().port());
        let mut server = ServerConnection::new(Arc::clone(&config)).unwrap();
        thread::spawn(move || {
            let (mut client, _) = listener.accept()?;
            // The request for TLS.
            client.read_exact(&mut [0; 8])?;
            client.write_all(b"S")?;
            server.complete_io(&mut client)
        });
        let url = format!("{url}?sslmode=require&ssl_max_protocol_version={version}");
        assert_refused(&url, "a signature is invalid").await;
    }
}

#[tokio::test]
async fn a_version_1_client_certificate_logs_in_with_its_own_key() {
    let server = Ca::new("ca").sign(&valid_for(HOST)).server(FIXTURE_CA, "hostssl all all 127.0.0.1/32 cert");
    server.execute(&format!(r#"CREATE ROLE "{HOST}" SUPERUSER LOGIN"#)).await;
    let Identity { certificate, key } = Identity::version_1();
    let certificate = file(&server, "client.crt", &certificate);
    let url_with = |key: &str| {
        named_url(
            &server,
            &format!("user={HOST}&sslcert={certificate}&sslkey={}", file(&server, "client.key", key)),
        )
    };
    assert_eq!(observe(&server, &url_with(&key), "client_dn").await, format!("/CN={HOST}"));
    let other_key = Identity::self_signed(valid_for(HOST)).key;
    assert_mentions(&config_error(&url_with(&other_key)), "`sslkey` is not the key of `sslcert`");
}

/// Railway issues such certificates.
#[tokio::test]
async fn a_server_certificate_that_is_marked_as_a_ca_works_with_the_recommended_setting() {
    let (ca, mut params) = (Ca::new("ca"), valid_for(HOST));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let identity = ca.sign(&params);
    let server = identity.server(&ca.pem(), "");
    let trusting =
        |pem: &str| named_url(&server, &format!("sslrootcert={}", file(&server, "roots.pem", pem)));
    assert_refused(&trusting(&ca.pem()), "set `sslrootcert` to the server's own certificate").await;
    connect(&trusting(&identity.certificate)).await;
}

#[tokio::test]
async fn an_unsupported_signature_is_named() {
    let server =
        Identity::signed_with_ecdsa_sha512().server(FIXTURE_CA, "host all app 127.0.0.1/32 scram-sha-256");
    server.execute("CREATE ROLE app SUPERUSER LOGIN PASSWORD 'secret'").await;
    let url = named_url(&server, "user=app&password=secret");
    let roots = file(&server, "ca.pem", FIXTURE_CA);
    assert_refused(&format!("{url}&sslrootcert={roots}"), "ECDSA with SHA-512; reissue it").await;
    assert_refused(&format!("{url}&channel_binding=require"), "not signed with ECDSA and SHA-512").await;
}

#[tokio::test]
async fn a_byte_order_mark_hides_no_ca() {
    let ca = Ca::new("ca");
    let server = ca.server("");
    let (right, other) = (format!("\u{feff}{}", ca.pem()), format!("\u{feff}{}", Ca::new("other").pem()));
    for bundle in [right.clone(), format!("{right}{other}"), format!("{other}{right}")] {
        connect(&named_url(&server, &format!("sslrootcert={}", file(&server, "bundle.pem", &bundle)))).await;
    }
}

#[test]
fn unusable_tls_settings_are_rejected_before_connecting() {
    let not_pem = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    for (parameters, reason) in [
        ("sslmode=verify_full", "use `disable`, `allow`"),
        ("sslmode=verify-full&ssl-mode=disable", "duplicate URL parameter `sslmode`"),
        ("sslrootcert=missing.pem", "failed to read `sslrootcert` (missing.pem)"),
        (&format!("sslrootcert={not_pem}"), "`sslrootcert` has no valid certificate"),
        (&format!("sslcert={not_pem}&sslkey={not_pem}"), "`sslkey` has no private key"),
        ("sslrootcert=ca.pem&sslcert=app.crt", "`sslcert` requires `sslkey`"),
        ("sslcert=missing.pem", "failed to read `sslcert` (missing.pem)"),
        ("sslcertmode=require", "`sslcertmode`"),
        ("ssl_min_protocol_version=TLSv1.3&ssl_max_protocol_version=TLSv1.2", "is above"),
        ("service=shop", "`service` is not supported"),
        ("sslcrl=revoked.pem", "`sslcrl` is not supported"),
        ("require_auth=scram-sha-256", "`require_auth` is not supported"),
        ("gssencmode=require", "`gssencmode`"),
        ("sslnegotiation=direct", "requires `sslmode=require`"),
    ] {
        assert_mentions(&config_error(&format!("postgres://db.test/shop?{parameters}")), reason);
    }
}
