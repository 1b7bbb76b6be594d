//! Each [`LockError`], for tests of what a program makes of it.
//!
//! Outside of this crate no `LockError` can be written down, because its variants can grow. What a function
//! does not take has a value as in production, and can be changed: the fields are public.
//!
//! # Examples
//! ```
//! # extern crate distlock_core as distlock;
//! use distlock::{LockError, LostReason, StoreError, StoreErrorKind, testing::errors};
//!
//! /// The code under test.
//! fn exit_status(error: &LockError) -> u8 {
//!     match error {
//!         LockError::Busy { .. } => 0, // another replica does the job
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
    error::{KeyFault, LockError, LostReason, Setting, StoreError},
    holder::Holder,
    limits::DEFAULT_TTL,
    store::Done,
};

/// Makes a [`LockError::Busy`]. The holder is `other-host:4242`, and its lease has 30 s left.
pub fn busy(key: impl Into<String>) -> LockError {
    let (key, remaining) = (key.into(), Some(DEFAULT_TTL));
    let mut holder = Holder::unknown(&key).with_remaining(remaining);
    holder.label = Some("other-host:4242".to_owned());
    LockError::Busy { key, waited: Duration::ZERO, remaining, holder: Some(Box::new(holder)) }
}

/// Makes a [`LockError::AlreadyDone`]. It was done by `other-host:4242`, and stays done for 30 s.
pub fn already_done(key: impl Into<String>) -> LockError {
    let key = key.into();
    let mut holder = Holder::unknown(&key);
    holder.label = Some("other-host:4242".to_owned());
    let Done { holder, result } = Done::new(holder, Some(DEFAULT_TTL), String::new());
    LockError::AlreadyDone { key, holder: Box::new(holder), reason: None, result }
}

/// Makes a [`LockError::KeyReused`].
pub fn key_reused(key: impl Into<String>) -> LockError {
    LockError::KeyReused { key: key.into() }
}

/// Makes a [`LockError::Lost`].
pub fn lost(key: impl Into<String>, reason: LostReason) -> LockError {
    LockError::Lost { key: key.into(), reason, cause: None }
}

/// Makes the error of a call whose store has failed: [`LockError::Store`], or [`LockError::Config`] for the kind
/// [`Unfit`](crate::StoreErrorKind::Unfit).
pub fn store(key: impl Into<String>, source: StoreError) -> LockError {
    source.for_key(key)
}

/// Makes a [`LockError::Reentrant`].
pub fn reentrant(key: impl Into<String>) -> LockError {
    LockError::Reentrant { key: key.into() }
}

/// Makes a [`LockError::InvalidKey`], for a key that is empty.
pub fn invalid_key() -> LockError {
    LockError::InvalidKey { key: String::new(), reason: KeyFault::Empty }
}

/// Makes a [`LockError::InvalidDuration`].
pub fn invalid_duration(key: impl Into<String>, setting: Setting, value: Duration) -> LockError {
    LockError::InvalidDuration { key: key.into(), setting, value, reason: "not allowed".to_owned() }
}

/// Makes a [`LockError::NoManager`].
pub fn no_manager(key: impl Into<String>) -> LockError {
    LockError::NoManager { key: key.into() }
}

/// Makes a [`LockError::Config`] that came before any key.
pub fn config(reason: impl Into<String>) -> LockError {
    LockError::config(reason)
}
