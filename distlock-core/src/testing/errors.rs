//! Constructors for every [`LockError`] variant, for testing your error handling.
//!
//! The variants are `#[non_exhaustive]`, so you cannot construct them directly. These functions fill the
//! remaining fields with realistic values. The fields are public, so you can change them afterwards.
//!
//! # Examples
//! ```
//! # extern crate distlock_core as distlock;
//! use distlock::{LockError, LostReason, StoreError, StoreErrorKind, testing::errors};
//!
//! /// The code under test.
//! fn exit_status(error: &LockError) -> u8 {
//!     match error {
//!         LockError::Busy { .. } => 0, // another instance runs the job
//!         LockError::Store { source, .. } if source.is_transient() => 75,
//!         _ => 1,
//!     }
//! }
//!
//! let down = StoreError::new(StoreErrorKind::Unreachable, "the server is down");
//! assert_eq!(exit_status(&errors::busy("nightly")), 0);
//! assert_eq!(exit_status(&errors::store("nightly", down)), 75);
//! assert_eq!(exit_status(&errors::lost("nightly", LostReason::Expired)), 1);
//! ```

use std::time::Duration;

use crate::{
    store::Done,
    types::{
        error::{KeyFault, LockError, LostReason, Setting, StoreError},
        holder::Holder,
        limits::DEFAULT_TTL,
    },
};

/// Creates a [`LockError::Busy`] whose holder is `other-host:4242`, with 30 s left on the lease.
pub fn busy(key: impl Into<String>) -> LockError {
    let (key, remaining) = (key.into(), Some(DEFAULT_TTL));
    let mut holder = Holder::unknown(&key).with_remaining(remaining);
    holder.label = Some("other-host:4242".to_owned());
    LockError::Busy {
        key,
        waited: Duration::ZERO,
        remaining,
        holder: Some(Box::new(holder)),
        is_limit_zero: false,
    }
}

/// Creates a [`LockError::AlreadyDone`] for work that `other-host:4242` completed. The completion record has
/// 30 s left.
pub fn already_done(key: impl Into<String>) -> LockError {
    let key = key.into();
    let mut holder = Holder::unknown(&key);
    holder.label = Some("other-host:4242".to_owned());
    let Done { holder, result } = Done::new(holder, Some(DEFAULT_TTL), String::new());
    LockError::AlreadyDone { key, holder: Box::new(holder), reason: None, result }
}

/// Creates a [`LockError::KeyReused`].
pub fn key_reused(key: impl Into<String>) -> LockError {
    LockError::KeyReused { key: key.into() }
}

/// Creates a [`LockError::Lost`].
pub fn lost(key: impl Into<String>, reason: LostReason) -> LockError {
    LockError::Lost { key: key.into(), reason, cause: None }
}

/// Creates a [`LockError::Store`], or a [`LockError::Config`] if the kind of `source` is
/// [`Unfit`](crate::StoreErrorKind::Unfit), as a real call would.
pub fn store(key: impl Into<String>, source: StoreError) -> LockError {
    source.for_key(key)
}

/// Creates a [`LockError::Reentrant`].
pub fn reentrant(key: impl Into<String>) -> LockError {
    LockError::Reentrant { key: key.into() }
}

/// Creates a [`LockError::InvalidKey`] for an empty key.
pub fn invalid_key() -> LockError {
    LockError::InvalidKey { key: String::new(), reason: KeyFault::Empty }
}

/// Creates a [`LockError::InvalidDuration`].
pub fn invalid_duration(key: impl Into<String>, setting: Setting, value: Duration) -> LockError {
    LockError::InvalidDuration { key: key.into(), setting, value, reason: "not allowed".to_owned() }
}

/// Creates a [`LockError::NoManager`].
pub fn no_manager(key: impl Into<String>) -> LockError {
    LockError::NoManager { key: key.into() }
}

/// Creates a [`LockError::Config`] with an empty key.
pub fn config(reason: impl Into<String>) -> LockError {
    LockError::config(reason)
}
