//! Owner tokens as the files store them.

use std::{
    hash::{Hash, Hasher},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use crate::{
    store::rules::Owner,
    types::{
        holder::{Holder, HolderId},
        token::{OwnerToken, owner_of},
    },
};

/// The hyphenated UUID at the start of an encoded owner token.
pub(super) type Token = [u8; 36];

/// The encoded owner token of any process.
///
/// An [`OwnerToken`] would not do, because its label is never freed, and each process has a different label.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct StoredOwner {
    /// Padded with zeros.
    bytes: [u8; OwnerToken::MAX_BYTES],
    len: u8,
}

impl StoredOwner {
    /// Returns `None` if `encoded` is empty or too long.
    pub(super) fn parse(encoded: &[u8]) -> Option<Self> {
        let mut bytes = [0; _];
        bytes.get_mut(..encoded.len())?.copy_from_slice(encoded);
        Some(Self { bytes, len: u8::try_from(encoded.len()).ok().filter(|len| *len > 0)? })
    }

    /// Returns the token without its label.
    pub(super) fn token(&self) -> Token {
        self.bytes.first_chunk().copied().unwrap_or([0; _])
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len.into()]
    }
}

impl From<&OwnerToken> for StoredOwner {
    fn from(token: &OwnerToken) -> Self {
        let mut bytes = [0; _];
        let len = token.encode_bytes(&mut bytes).len();
        Self { bytes, len: u8::try_from(len).unwrap_or_default() }
    }
}

impl Hash for StoredOwner {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.as_bytes());
    }
}

impl Owner for StoredOwner {
    /// Waiters poll, and even the last of a long queue repeats its request after 1.2 s.
    const TIME_TO_NOTICE: Duration = Duration::from_millis(1500);

    fn holder(&self, key: &str) -> Holder {
        Holder::stored(key, self.as_bytes())
    }

    fn id(&self) -> HolderId {
        HolderId::of(self.as_bytes())
    }

    fn since(&self) -> SystemTime {
        owner_of(self.as_bytes()).map_or(UNIX_EPOCH, |(_, since)| since)
    }
}
