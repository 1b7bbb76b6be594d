//! Certificates, and servers that use them.

use std::fs;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use test_support::PostgresServer;

/// The host name in the servers' certificates. It is never resolved, because the URLs have `hostaddr`.
pub(crate) const HOST: &str = "db.test";

/// The CA of the certificates that `fixtures/generate.sh` creates.
pub(crate) const FIXTURE_CA: &str = include_str!("fixtures/ca.crt");

pub(crate) struct Ca(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its private key, in PEM format.
pub(crate) struct Identity {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

pub(crate) fn valid_for(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

pub(crate) fn expired_for(name: &str) -> CertificateParams {
    let mut params = valid_for(name);
    params.not_after = date_time_ymd(2001, 1, 1);
    params
}

impl Ca {
    pub(crate) fn new(name: &str) -> Self {
        let mut params = valid_for(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    pub(crate) fn sign(&self, params: &CertificateParams) -> Identity {
        let key = KeyPair::generate().unwrap();
        Identity { certificate: params.signed_by(&key, &self.0).unwrap().pem(), key: key.serialize_pem() }
    }

    /// Starts a server with a certificate for [`HOST`]. `access` has additional lines for `pg_hba.conf`.
    pub(crate) fn server(&self, access: &str) -> PostgresServer {
        self.sign(&valid_for(HOST)).server(&self.pem(), access)
    }
}

impl Identity {
    /// Creates a certificate as `openssl req -x509` does, which marks it as a CA.
    pub(crate) fn self_signed(mut params: CertificateParams) -> Self {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Self { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
    }

    /// Returns a certificate for [`HOST`] as the PostgreSQL manual's commands create it.
    pub(crate) fn version_1() -> Self {
        Self::fixture(include_str!("fixtures/version_1.crt"))
    }

    /// Returns a certificate for [`HOST`] whose signature rustls does not support.
    pub(crate) fn signed_with_ecdsa_sha512() -> Self {
        Self::fixture(include_str!("fixtures/ecdsa_sha512.crt"))
    }

    fn fixture(certificate: &str) -> Self {
        Self { certificate: certificate.to_owned(), key: include_str!("fixtures/server.key").to_owned() }
    }

    /// Starts a server that presents this certificate, and lets `postgres` in with or without TLS.
    pub(crate) fn server(&self, client_ca: &str, access: &str) -> PostgresServer {
        self.server_with(&[], client_ca, access)
    }

    pub(crate) fn server_with(&self, settings: &[&str], client_ca: &str, access: &str) -> PostgresServer {
        let access = format!("host all postgres 127.0.0.1/32 trust\n{access}");
        PostgresServer::start_with(
            &[&["ssl=on", "ssl_ca_file=clients.crt"], settings].concat(),
            &[
                ("server.crt", &self.certificate),
                ("server.key", &self.key),
                ("clients.crt", client_ca),
                ("pg_hba.conf", &access),
            ],
        )
    }
}

/// Writes a file that is removed with the server, and returns its path.
pub(crate) fn file(server: &PostgresServer, name: &str, text: &str) -> String {
    let path = server.socket_directory().join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// Returns a URL with the host name of the server's certificate.
pub(crate) fn named_url(server: &PostgresServer, parameters: &str) -> String {
    format!("postgres://postgres@{HOST}:{}/postgres?hostaddr=127.0.0.1&{parameters}", server.port())
}
