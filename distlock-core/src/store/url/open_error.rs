//! Distinguishes invalid settings from transient errors in reading a file.

use std::io;

use crate::{
    types::error::{LockError, StoreError, StoreErrorKind},
    util::shortage::is_shortage,
};

/// The reason why a store could not be created from a URL.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OpenError {
    Invalid(String),
    /// The process was out of descriptors or memory when it read a certificate or a key.
    Shortage(String),
}

impl OpenError {
    /// Creates the error for a file that could not be read. `error` is appended to `what`.
    #[cfg_attr(
        not(any(feature = "tls", feature = "postgres")),
        allow(dead_code, reason = "only TLS has files")
    )]
    pub(crate) fn unreadable(what: &str, error: &io::Error) -> Self {
        let message = format!("{what}: {error}");
        if is_shortage(error) { Self::Shortage(message) } else { Self::Invalid(message) }
    }

    pub(crate) fn into_lock_error(self) -> LockError {
        match self {
            Self::Invalid(reason) => LockError::config(reason),
            Self::Shortage(detail) => StoreError::new(StoreErrorKind::Unreachable, detail).for_key(""),
        }
    }
}

impl From<String> for OpenError {
    fn from(reason: String) -> Self {
        Self::Invalid(reason)
    }
}

impl From<&str> for OpenError {
    fn from(reason: &str) -> Self {
        Self::Invalid(reason.to_owned())
    }
}
