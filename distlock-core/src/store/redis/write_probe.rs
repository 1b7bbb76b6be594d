//! Keeps the acquires during an outage behind a proxy from all being in doubt.
//!
//! Without a proxy, a command that gets no response ends its connection, and later calls fail unsent. A proxy replies with
//! an error and keeps the connection. Every later acquire would get the same reply, and leave an owner whose release is
//! repeated for a minute.
//!
//! So for 5 s after such a reply, an acquire is only sent once its key's server has passed a probe. A failed probe restarts
//! those 5 s. The probe is for one key, because a proxy's other servers may be healthy.
//!
//! Only acquires probe, because no other command adds an owner to release.

use redis::{Value, cmd};
use tokio::time::Instant;

use super::{
    errors::nonsense,
    key_op::{KeyOp, Result},
};
use crate::types::error::StoreErrorKind;

impl KeyOp {
    /// Returns whether an acquire has to [probe](Self::probe_writes) first.
    ///
    /// Redlock releases a node without waiting for its reply to the acquire. That release would overtake the acquire, so
    /// a node never probes.
    pub(super) fn must_probe_writes(&self) -> bool {
        self.store.seen.proxy_outage.get(&(), Instant::now).is_some() && !self.key.is_for_quorum_node()
    }

    /// Checks that the key's server accepts writes. A read would also succeed on a full server.
    ///
    /// # Errors
    /// Every error means that the acquire was not sent.
    pub(super) async fn probe_writes(&self) -> Result<()> {
        // A working server rejects this without writing, because the TTL is not a number.
        let invalid_set = cmd("SET").arg((self.lock(), "", "NX", "PX", "x")).take();
        let error = match self.query::<Value>(invalid_set).await {
            Ok(_) => nonsense("expected an error from a SET with an invalid TTL"),
            Err(error) if error.is_transient() || error.kind() == StoreErrorKind::Nonsense => error,
            // If this is not the expected rejection, the acquire reports it.
            Err(_) => return Ok(()),
        };
        Err(error.unsent())
    }
}
