//! Names the cause of a failed login, and decides whether a retry can succeed.
//!
//! A permanent error ends a wait or a campaign, so only errors that are known to be permanent count as such. Poolers
//! and proxies report their outages with codes of their own choice, most often `XX000`.

use std::{error::Error as _, io};

use rustls::{AlertDescription, CertificateError};
use tokio_postgres::{
    Error,
    error::{DbError, SqlState},
};

use crate::{
    store::{
        PostgresLogin,
        postgres::errors::{self, describe},
    },
    types::error::{
        StoreError,
        StoreErrorKind::{self, Refused, Unavailable, Unreachable},
    },
};

/// The SQLSTATE classes, and single codes, that a retry cannot change: an unsupported feature, a rejected role, a
/// missing privilege, and an unknown, invalid or read-only setting in `options`.
const PERMANENT_CODES: [&str; 5] = ["0A", "28", "42", "22", "55P02"];

/// The message with which `PgBouncer` rejects a connection without TLS.
const TLS_REQUIRED: &str = "SSL required";

/// Classifies the error of opening a connection. `password` is only used to choose the advice.
pub(super) fn of_connect(error: &Error, password: Option<&[u8]>) -> StoreError {
    if let Some(db) = error.as_db_error() {
        return of_rejected_login(db, password);
    }
    if let Some(error) = tls_error(error) {
        return of_tls(error);
    }
    // The driver does not expose the kinds of its errors.
    let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    let (kind, detail) = match &*error.to_string() {
        _ if cause == "password missing" => (
            Refused,
            "the server requires a password; add it to the URL or set PGPASSWORD (`.pgpass` is not read)".to_owned(),
        ),
        _ if cause == "server does not support TLS" => (
            Refused,
            "the server does not support TLS, but the URL or a PGSSL* variable requires it; enable `ssl` on the \
             server, or remove settings such as `sslmode` and `sslrootcert`"
                .to_owned(),
        ),
        _ if cause == "server did not use channel binding" => (
            Refused,
            "channel binding is required but not possible: it needs TLS, a SCRAM login, and a server certificate \
             that is not signed with ECDSA and SHA-512, RSA-PSS or Ed25519; change the server, or replace \
             `channel_binding=require` with `sslmode=verify-full`"
                .to_owned(),
        ),
        _ if is_handshake_error(error) => (
            Unreachable,
            format!(
                "the connection closed during the TLS handshake ({cause}); the server may be restarting, or a \
                 proxy in front of it may not support TLS"
            ),
        ),
        "authentication error" | "invalid configuration" | "error encoding message to server" => {
            (Refused, format!("failed to log in: {cause}"))
        }
        _ => (Unreachable, format!("failed to connect: {cause}")),
    };
    StoreError::new(kind, detail)
}

/// Like [`of_connect`], for a login from the password callback. A rejection is transient, because the callback's next
/// result may be accepted.
pub(super) fn of_callback_login(error: &Error, login: &PostgresLogin) -> StoreError {
    let classified = of_connect(error, Some(login.password.as_bytes()));
    let Some(db) = error.as_db_error() else { return classified };
    // The server quotes the user name, and a proxy may quote a token that it cannot parse.
    let mut detail = classified.to_string();
    if *db.code() == SqlState::INVALID_PASSWORD {
        // Hiding a password that equals the user name would reveal it.
        "password authentication failed (SQLSTATE 28P01)".clone_into(&mut detail);
    } else if !login.password.is_empty() {
        detail = detail.replace(&login.password, "(hidden)");
    }
    if let Some(username) = &login.username {
        detail = detail.replace(&format!("\"{username}\""), "(hidden)");
    }
    // An expired role or token is not always reported as a wrong password.
    if db.code().code().starts_with("28") || is_wrong_password(db) {
        StoreError::new(
            Unavailable,
            format!("the server rejected the login from the password callback: {detail}"),
        )
    } else {
        StoreError::new(classified.kind(), detail)
    }
}

fn is_wrong_password(db: &DbError) -> bool {
    *db.code() == SqlState::INVALID_PASSWORD
        || ["authentication failed", "no such user"].iter().any(|text| db.message().contains(text))
}

/// Classifies the error of a query about the server. A pooler may accept a login by itself, and only report its
/// trouble when the first query needs a server connection.
pub(super) fn of_query(error: Error) -> StoreError {
    let Some(db) = error.as_db_error() else { return errors::of_setup(error) };
    // A standby rejects every query under SERIALIZABLE. The message may be translated, but the routine is not.
    if db.routine() == Some("GetSerializableTransactionSnapshot") {
        return errors::read_only();
    }
    let as_login = of_rejected_login(db, None);
    let as_statement = errors::of_setup(error);
    if as_login.is_transient() && !as_statement.is_transient() { as_login } else { as_statement }
}

fn of_rejected_login(db: &DbError, password: Option<&[u8]>) -> StoreError {
    // A pooler uses one code for most errors, so only its messages tell them apart.
    let mentions = |text| db.message().contains(text);
    let (kind, advice) = match db.code().code() {
        _ if is_wrong_password(db) => {
            if password.and_then(<[u8]>::last).is_some_and(u8::is_ascii_whitespace) {
                (Refused, "; the password ends with whitespace, possibly a trailing newline from a file")
            } else {
                (Refused, "; check the user name and the password")
            }
        }
        // Supavisor finds the project by the user name.
        _ if mentions("Tenant or user not found") => (Refused, "; check the user name and the host"),
        code if code == "3D000" || mentions("no such database") => {
            (Refused, "; create the database, or correct its name in the URL")
        }
        code if code == "53300" || mentions("no more connections") => {
            (Unavailable, "; the server is full, so close other connections or raise its limit")
        }
        _ if mentions("unsupported startup parameter") => (Refused, "; remove `options` from the URL"),
        _ if mentions(TLS_REQUIRED) => (Refused, "; the server only accepts connections with TLS"),
        code if PERMANENT_CODES.iter().any(|permanent| code.starts_with(permanent)) => (Refused, ""),
        _ => (Unavailable, ""),
    };
    StoreError::new(kind, describe(db) + advice)
}

fn of_tls(error: &rustls::Error) -> StoreError {
    use AlertDescription::{
        CertificateExpired, CloseNotify, HandshakeFailure, InternalError, ProtocolVersion, UserCanceled,
    };
    use rustls::Error::{AlertReceived, InvalidCertificate, PeerIncompatible};
    let (kind, advice) = match error {
        InvalidCertificate(error) => {
            let detail = format!("failed to verify the server's certificate: {}", explain_certificate(error));
            return StoreError::new(Refused, detail);
        }
        AlertReceived(HandshakeFailure | ProtocolVersion) | PeerIncompatible(_) => (
            Refused,
            "; the server must support TLS 1.2 or 1.3, and neither its key nor `ssl_ecdh_curve` may use P-521 \
             (secp521r1), so use RSA, P-256 or P-384",
        ),
        AlertReceived(CloseNotify | InternalError | UserCanceled) => (Unreachable, ""),
        AlertReceived(CertificateExpired) => (
            Refused,
            "; the client certificate has expired; a manager reads `sslcert` and `sslkey` only once, so restart the \
             process after those files are renewed",
        ),
        AlertReceived(_) => (Refused, "; check `sslcert` and the server's log"),
        _ => (Unreachable, ""),
    };
    StoreError::new(kind, format!("the TLS handshake failed ({error}){advice}"))
}

/// Returns why rustls rejected a certificate, and the remedy.
fn explain_certificate(error: &CertificateError) -> String {
    use CertificateError::{
        BadSignature, ExpiredContext, NotValidForNameContext, NotValidYetContext, UnknownIssuer,
        UnsupportedSignatureAlgorithmContext, UnsupportedSignatureAlgorithmForPublicKeyContext,
    };
    // rustls has no variants for some errors of webpki, whose version it may change at any time.
    let is = |name| matches!(error, CertificateError::Other(other) if format!("{other:?}").contains(name));
    match error {
        UnknownIssuer => "its CA is not trusted; set `sslrootcert` to the CA certificate".to_owned(),
        NotValidForNameContext { .. } => format!(
            "{error}; connect to a host name in its `subjectAltName` (the common name is not used), or use \
             `sslmode=verify-ca` with `sslrootcert`"
        ),
        ExpiredContext { .. } | NotValidYetContext { .. } => {
            format!("{error}; renew the certificate, or correct this host's clock")
        }
        UnsupportedSignatureAlgorithmContext { .. } | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "it is signed with an unsupported algorithm, such as SHA-1 or ECDSA with SHA-512; reissue it with \
             SHA-256 or SHA-384, from a CA with an RSA, P-256 or P-384 key"
                .to_owned()
        }
        BadSignature => {
            "a signature is invalid; check that `sslrootcert` is the current CA certificate, and that RSA keys \
             have at least 2048 bits"
                .to_owned()
        }
        _ if is("NoPlatformCas") => {
            "this system has no CA certificates; install `ca-certificates`, or set `sslrootcert` to the CA certificate"
                .to_owned()
        }
        _ if is("CaUsedAsEndEntity") => {
            "it is marked as a CA (`CA:TRUE`); set `sslrootcert` to the server's own certificate, or reissue it \
             without that mark"
                .to_owned()
        }
        _ if is("UnsupportedCertVersion") => {
            "it is an X.509 version 1 certificate; reissue it with a `subjectAltName`, which makes it version 3"
                .to_owned()
        }
        _ => format!("{error}; reissue the certificate"),
    }
}

fn tls_error(error: &Error) -> Option<&rustls::Error> {
    error.source()?.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()
}

fn is_handshake_error(error: &Error) -> bool {
    error.to_string() == "error performing TLS handshake"
}

/// Returns whether the handshake failed or the server's access rules rejected the connection, which can depend on TLS.
pub(super) fn may_be_caused_by_tls(error: &Error) -> bool {
    // In TLS 1.3, the server rejects a client certificate after the client has finished the handshake.
    is_handshake_error(error)
        || tls_error(error).is_some()
        || error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
        || error.as_db_error().is_some_and(|db| db.message().contains(TLS_REQUIRED))
}

/// Combines the errors of a login with TLS and of the fallback without it.
pub(super) fn of_fallback(with_tls: &StoreError, without_tls: &Error, fallback: &StoreError) -> StoreError {
    // If the server only accepts TLS, the first error decides whether a retry can succeed.
    let kind = if may_be_caused_by_tls(without_tls) { with_tls.kind() } else { fallback.kind() };
    StoreError::new(kind, format!("{with_tls}; without TLS: {fallback}"))
}

/// Combines the errors of all addresses of one host name.
pub(super) fn of_all_addresses(failures: &[StoreError]) -> StoreError {
    // A server often listens on only one address of its name, as with `localhost`. Its response is what matters.
    let response = || failures.iter().map(StoreError::kind).find(|&kind| kind != Unreachable);
    let kind = permanent_kind(failures).or_else(response).unwrap_or(Unreachable);
    StoreError::combined(kind, list(failures), failures)
}

/// Combines the errors of all hosts.
pub(super) fn of_all_hosts(failures: Vec<StoreError>) -> StoreError {
    match <[_; 1]>::try_from(failures) {
        Ok([only]) => only,
        Err(failures) => StoreError::combined(
            permanent_kind(&failures).unwrap_or(Unreachable),
            format!("no host accepts writes: {}", list(&failures)),
            &failures,
        ),
    }
}

/// A wrong password for the primary must not be retried because another host is down or is a standby.
fn permanent_kind(failures: &[StoreError]) -> Option<StoreErrorKind> {
    failures.iter().find(|error| !error.is_transient()).map(StoreError::kind)
}

fn list(failures: &[StoreError]) -> String {
    failures.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}
