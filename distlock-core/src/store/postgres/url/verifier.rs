//! Verifies the server's certificate, and its signature of the handshake.

use std::{error::Error as _, io, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, Error, OtherError, PeerMisbehaved, RootCertStore,
    SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{
        WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
        verify_tls13_signature_with_raw_key,
    },
    pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime},
    server::ParsedCertificate,
};
use x509_cert::{
    Certificate,
    der::{Any, Decode, Encode},
    spki::SubjectPublicKeyInfoRef,
};

use super::ssl_mode::Mode;
use crate::{store::url::OpenError, util::shortage::is_shortage};

/// Why no certificate can be verified in a scratch image, for example.
#[derive(Debug, thiserror::Error)]
#[error("this system has no CA certificates")]
struct NoPlatformCas;

/// Verifies as much of the server's certificate as the mode requires. The handshake's signatures are always
/// verified, because channel binding relies on them.
#[derive(Debug)]
pub(super) struct Verifier {
    mode: Mode,
    roots: RootCertStore,
    /// The certificates of `sslrootcert`. A server may present one of them as its own.
    pinned: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// `trusted` has the certificates of `sslrootcert`. Without them, the platform's CAs apply.
    pub(super) fn new(
        mode: Mode,
        trusted: Option<Vec<CertificateDer<'static>>>,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<Self, OpenError> {
        let mut roots = RootCertStore::empty();
        if mode >= Mode::VerifyCa {
            roots.add_parsable_certificates(trusted.clone().map_or_else(platform_cas, Ok)?);
        }
        Ok(Self { mode, roots, pinned: trusted.unwrap_or_default(), algorithms })
    }

    /// rustls only has this function for TLS 1.3.
    fn verify_tls12_signature_with_raw_key(
        &self,
        message: &[u8],
        key: &SubjectPublicKeyInfoDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoRef::from_der(key).map_err(|_| CertificateError::BadEncoding)?;
        let key_type = Any::encode_from(&key.algorithm).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2, a scheme does not name the curve, so it has one algorithm for each type of key.
        let algorithm = (self.algorithms.mapping.iter())
            .filter(|(scheme, _)| *scheme == signature.scheme)
            .flat_map(|(_, algorithms)| *algorithms)
            .find(|algorithm| *algorithm.public_key_alg_id() == *key_type.value())
            .ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
        algorithm
            .verify_signature(key.subject_public_key.raw_bytes(), message, signature.signature())
            .map_err(|_| CertificateError::BadSignature)?;
        Ok(HandshakeSignatureValid::assertion())
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.mode < Mode::VerifyCa {
            return Ok(ServerCertVerified::assertion());
        }
        let certificate = ParsedCertificate::try_from(end_entity)?;
        if self.roots.is_empty() && self.pinned.is_empty() {
            return Err(CertificateError::Other(OtherError(Arc::new(NoPlatformCas))).into());
        }
        let (roots, algorithms) = (&self.roots, self.algorithms.all);
        match verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, algorithms) {
            // `openssl req -x509` marks a self-signed certificate as a CA, which rustls rejects for a server.
            // It checks the dates before that, and reports them with other variants.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if self.pinned.iter().any(|pinned| **pinned == **end_entity) => {}
            verified => verified?,
        }
        if self.mode == Mode::VerifyFull {
            verify_server_name(&certificate, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match key_unreadable_by_rustls(certificate) {
            Some(key) => self.verify_tls12_signature_with_raw_key(message, &key, signature),
            None => verify_tls12_signature(message, certificate, signature, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match key_unreadable_by_rustls(certificate) {
            Some(key) => verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms),
            None => verify_tls13_signature(message, certificate, signature, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Reads the platform's CAs. A damaged or forbidden file is skipped, but a shortage would leave the list incomplete for the
/// life of the store.
fn platform_cas() -> Result<Vec<CertificateDer<'static>>, OpenError> {
    let loaded = rustls_native_certs::load_native_certs();
    let mut causes = loaded.errors.iter().filter_map(|error| error.source()?.downcast_ref::<io::Error>());
    match causes.find(|cause| is_shortage(cause)) {
        Some(shortage) => Err(OpenError::unreadable("failed to read the system's CA certificates", shortage)),
        None => Ok(loaded.certs),
    }
}

/// Returns the key of a certificate that rustls cannot parse, such as the X.509 version 1 certificates from the
/// PostgreSQL manual's commands. In a verifying mode, `verify_server_cert` has already rejected such a certificate.
fn key_unreadable_by_rustls(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    if ParsedCertificate::try_from(certificate).is_ok() { None } else { public_key(certificate) }
}

/// Returns the public key of a certificate of any X.509 version.
pub(super) fn public_key(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let certificate = Certificate::from_der(certificate).ok()?;
    certificate.tbs_certificate.subject_public_key_info.to_der().ok().map(Into::into)
}
