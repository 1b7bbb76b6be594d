//! A pool of dedicated connections for blocking commands (`WAIT`).

use std::time::Duration;

use redis::{aio::MultiplexedConnection, cmd};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use super::{super::errors::breaks_connection, ConnectOptions};
use crate::{
    types::error::{StoreError, StoreErrorKind},
    util::sync::Mutex,
};

/// How long a connection is assumed to be alive after a reply. Nothing drops an idle connection this quickly,
/// and the commands of a busy program are more frequent than this, so they need no extra timer.
pub(super) const ASSUME_ALIVE_FOR: Duration = Duration::from_secs(1);

/// The maximum number of connections in a pool. Further tasks wait for one to become free.
const MAX_CONNECTIONS: usize = 16;

/// Extra connections to the same server as one multiplexed connection. The pool is dropped with that
/// connection, unless an upgrade to RESP3 replaces it.
pub(crate) struct Pool {
    options: ConnectOptions,
    /// The idle connections, and when each became idle. The most recent one is reused first.
    idle: Mutex<Vec<(MultiplexedConnection, Instant)>>,
    /// One permit for each connection in use.
    permits: Semaphore,
}

impl Pool {
    pub(super) fn new(options: ConnectOptions) -> Self {
        Self { options, idle: Mutex::default(), permits: Semaphore::new(MAX_CONNECTIONS) }
    }

    pub(super) fn has_address_of(&self, options: &ConnectOptions) -> bool {
        self.options.info.addr() == options.info.addr()
    }

    /// Runs `commands` with exclusive use of one connection.
    ///
    /// The connection is closed if this future is cancelled, or if an error makes the connection unusable.
    ///
    /// # Errors
    /// Returns [`StoreErrorKind::NotReplicated`] if no connection becomes free in time.
    pub(in super::super) async fn with_connection<T, F>(
        &self,
        max_wait: Duration,
        commands: impl FnOnce(MultiplexedConnection) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        // The semaphore is never closed, so only the timeout can fail.
        let Ok(_permit) = timeout(max_wait, self.permits.acquire()).await else {
            let detail = format!(
                "timed out after {max_wait:?} waiting for a connection for WAIT; too many commands are \
                 waiting for replicas"
            );
            // The lease, if any, has already been written and has not been released.
            return Err(StoreError::new(StoreErrorKind::NotReplicated, detail).after_unknown_outcome());
        };
        let connection = match self.idle_connection(max_wait / 4).await {
            Some(connection) => connection,
            None => {
                self.options.connect().await.map_err(|error| self.options.explain(error).before_sending())?
            }
        };
        let reply = commands(connection.clone()).await;
        if reply.as_ref().is_err_and(breaks_connection) {
            self.idle.lock().clear();
        } else {
            self.idle.lock().push((connection, Instant::now()));
        }
        reply
    }

    /// Returns an idle connection that is still alive. If the most recent one is dead, the others are
    /// discarded too, because they have been idle for longer.
    async fn idle_connection(&self, max_wait: Duration) -> Option<MultiplexedConnection> {
        let (mut connection, since) = self.idle.lock().pop()?;
        if since.elapsed() >= ASSUME_ALIVE_FOR {
            let reply = timeout(max_wait, cmd("PING").exec_async(&mut connection)).await;
            if !reply.is_ok_and(|reply| reply.is_ok()) {
                self.idle.lock().clear();
                return None;
            }
        }
        Some(connection)
    }
}
