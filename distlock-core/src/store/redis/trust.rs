//! Tracks whether the replies on a connection still match their commands.
//!
//! redis-rs matches replies to commands by their order alone. One extra reply shifts all later replies by
//! one, so an acquire of a held key could read the `OK` of the acquire before it. After any sign of such a
//! shift, no reply on the connection is used, and the connection is replaced.

use std::sync::{Arc, atomic::Ordering};

use redis::RedisError;

use super::errors::closed;
use crate::util::sync::AtomicBool;

/// Shared by a connection and the listener for its push messages. Once revoked, it stays revoked.
#[derive(Clone, Default)]
pub(super) struct Trust(Arc<AtomicBool>);

impl Trust {
    pub(super) fn revoke(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// Returns the error for a command whose reply was discarded. The command may have run.
pub(super) fn untrusted_reply() -> RedisError {
    closed("the server or a proxy sent a reply that matches no command")
}
