//! An operation between its submission and its reply.

use tokio::{sync::oneshot, time::Instant};

use super::{operation::Operation, reply::Reply};
use crate::types::error::StoreError;

/// The maximum number of operations in a batch. Each takes an advisory lock, and the server's lock table has
/// room for 64 per connection by default.
pub(super) const MAX_BATCH_LEN: usize = 64;

/// An operation, and the channel for its reply.
pub(super) struct Job {
    pub(super) operation: Operation,
    reply: oneshot::Sender<Result<Reply, StoreError>>,
    /// When the job started to wait for the server.
    pub(super) since: Instant,
    /// Whether the latest attempt got the key's slot, and then met a locked row.
    pub(super) has_locked_rows: bool,
}

impl Job {
    pub(super) fn new((operation, reply): Request, now: Instant) -> Self {
        Self { operation, reply, since: now, has_locked_rows: false }
    }

    pub(super) fn finish(self, reply: Result<Reply, StoreError>) {
        // A caller that is gone needs no reply.
        let _ = self.reply.send(reply);
    }
}

/// An operation as its caller submits it. The caller's clock may be paused, so only the worker adds the time.
pub(super) type Request = (Operation, oneshot::Sender<Result<Reply, StoreError>>);
