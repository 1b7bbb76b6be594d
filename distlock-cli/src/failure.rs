//! CLI failures: one line on standard error, and an exit status.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use distlock_core::LockError;

use crate::{
    key_text::shown_key,
    text::{format_duration, printable},
};

/// Invalid arguments or URL (`EX_USAGE` in `sysexits.h`).
pub(crate) const USAGE: u8 = 64;
/// The server is unreachable, rejected the request, or is not supported (`EX_UNAVAILABLE`).
pub(crate) const UNAVAILABLE: u8 = 69;
/// The lock was lost, or an I/O operation failed (`EX_IOERR`).
pub(crate) const LOST: u8 = 74;
/// The key is held by someone else, or the job was already completed (`EX_TEMPFAIL`).
pub(crate) const BUSY: u8 = 75;

const NO_EXPIRY_ADVICE: &str = "the key has no expiry; if its holder has exited, remove it with `distlock break`; \
                                if it is not a lock, use another key or namespace";

/// An error that makes the CLI exit.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) status: u8,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(status: u8, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(USAGE, message)
    }

    pub(crate) fn io(message: impl Into<String>) -> Self {
        Self::new(LOST, message)
    }

    /// Prints the message and returns the exit status.
    pub(crate) fn report(self) -> ExitCode {
        print_stderr(&self.message);
        ExitCode::from(self.status)
    }
}

impl From<LockError> for Failure {
    fn from(error: LockError) -> Self {
        let status = match &error {
            LockError::Busy { .. } | LockError::AlreadyDone { .. } => BUSY,
            LockError::Lost { .. } => LOST,
            LockError::InvalidKey { .. } | LockError::InvalidDuration { .. } => USAGE,
            _ => UNAVAILABLE,
        };
        Self::new(status, message(&error))
    }
}

/// Formats an error for the CLI. Durations are in hours and minutes, because a daily job keeps its key for
/// most of the day.
fn message(error: &LockError) -> String {
    match error {
        LockError::AlreadyDone { key, holder, .. } => {
            let key = shown_key(key);
            let who = printable(holder.label.as_deref().unwrap_or("someone else"));
            let left = match holder.remaining {
                Some(left) => format!("; it can run again in {}", format_duration(left)),
                None => String::new(),
            };
            format!("`{key}` was already completed by {who}{left}")
        }
        LockError::Busy { key, waited, remaining, holder, .. } => {
            let key = shown_key(key);
            let label = holder.as_ref().and_then(|holder| holder.label.as_deref());
            let who = printable(label.unwrap_or("someone else"));
            let left = match remaining {
                Some(left) => format!(" for another {} unless renewed", format_duration(*left)),
                None => String::new(),
            };
            let waited = format_duration(*waited);
            // Without a holder, the store may not have been queried, so a missing TTL proves nothing.
            let has_no_expiry = remaining.is_none() && holder.is_some();
            let advice = match holder.as_ref().and_then(|holder| holder.open_transaction_advice()) {
                Some(advice) => format!("; {advice}"),
                None if has_no_expiry => format!("; {NO_EXPIRY_ADVICE}"),
                None => String::new(),
            };
            format!("lock on `{key}` is busy: held by {who}{left}, waited {waited}{advice}")
        }
        // The `Debug` format includes the error's sources.
        _ => with_cli_names(&format!("{error:?}")),
    }
}

/// Rewrites a library message to mention CLI flags and environment variables instead of methods and settings.
pub(crate) fn with_cli_names(message: &str) -> String {
    CLI_NAMES.iter().fold(message.to_owned(), |message, (setting, flag)| message.replace(setting, flag))
}

/// Phrases in the library's messages and their replacements, applied in this order.
///
/// These only reword advice, and no decision may depend on them. Give each entry an end-to-end test, which fails if the
/// library's message changes.
const CLI_NAMES: [(&str, &str); 12] = [
    ("use `.password(..)`", "set DISTLOCK_PASSWORD"),
    ("add it to the URL or set PGPASSWORD", "set DISTLOCK_PASSWORD or PGPASSWORD"),
    ("`.username(..)`", "DISTLOCK_USERNAME"),
    ("`.password(..)`", "DISTLOCK_PASSWORD"),
    ("`Tls::ca(..)`", "`--cacert`"),
    ("`Tls::client_certificate(..)`", "`--cert` and `--key`"),
    ("`server_name(..)`", "`--sni`"),
    ("server's CA to `.tls(..)`", "server's CA to `--cacert`"),
    ("passed to `.tls(..)`", "passed on the command line"),
    ("`.tls(..)` requires", "`--cacert`, `--cert` and `--sni` require"),
    ("`.tls(..)` only applies", "`--cacert`, `--cert`, `--key` and `--sni` only apply"),
    ("`.tls(..)`", "the command line"),
];

/// Prints a line to standard error. Write errors are ignored, so they cannot change the exit status.
pub(crate) fn print_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "distlock: {line}");
}
