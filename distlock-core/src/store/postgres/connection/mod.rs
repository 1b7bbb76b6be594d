//! A connection that is ready for batches, and listens for notifications.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_postgres::{AsyncMessage, Client, Socket, error::Severity};

use super::{
    errors,
    statements::Shortcuts,
    url::{Config, Host},
    waiters::Waiters,
};
use crate::{
    types::error::{StoreError, StoreErrorKind},
    util::sys,
};

mod cancel;
mod dial;
mod encryption;
mod login_errors;
mod session;

use encryption::Encryption;
pub(super) use session::Session;

/// How long the cancellation of a statement may delay its error and the next connection.
const MAX_CANCEL_TIME: Duration = Duration::from_secs(1);

/// How long a terminated backend gets to exit.
const TERMINATION_TIME: Duration = Duration::from_millis(100);

pub(super) struct Connection {
    pub(super) client: Client,
    /// The host and port, for messages.
    pub(super) address: String,
    host: Host,
    pub(super) version: String,
    pub(super) encryption: Encryption,
    /// Whether the server has confirmed that there is no pooler in between. It is `false` until the first response.
    is_direct: bool,
    pub(super) is_listening: bool,
    /// Why `LISTEN` has failed.
    pub(super) listen_error: Option<StoreError>,
    pub(super) has_schema: bool,
    pub(super) shortcuts: Shortcuts,
    has_unconfirmed_commit: Arc<AtomicBool>,
    /// The task that reads from the socket.
    driver: JoinHandle<()>,
}

impl Connection {
    /// Opens a connection that is ready for batches. With `is_reconnect`, also ends the backends of this channel's
    /// earlier connections.
    pub(super) async fn open(
        config: &Config,
        channel: &str,
        waiters: &Arc<Waiters>,
        is_reconnect: bool,
    ) -> Result<Self, StoreError> {
        let (mut connection, session) = Self::to_primary(config, channel, waiters).await?;
        let prepare = async |connection: &mut Self| {
            if is_reconnect && session.is_direct {
                connection.end_earlier_backends(channel).await?;
            }
            connection.ensure_schema(&session, config).await?;
            // Through a pooler, LISTEN succeeds but the notifications go to another client.
            if session.is_direct {
                connection.shortcuts.may_prepare = true;
                connection.listen(channel).await?;
            }
            Ok(())
        };
        let prepared = connection.set_up(config, Instant::now(), prepare).await;
        prepared.map_err(|error| error.at(&connection.address))?;
        Ok(connection)
    }

    /// Runs a step of the setup that began at `start`. If the connect timeout elapses, cancels the step's statement
    /// and closes the connection.
    async fn set_up<T>(
        &mut self,
        config: &Config,
        start: Instant,
        step: impl AsyncFnOnce(&mut Self) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let Ok(result) =
            timeout(config.connect_timeout.saturating_sub(start.elapsed()), Box::pin(step(self))).await
        else {
            self.cancel(config).await;
            let error = if self.is_direct { errors::connect_timed_out } else { errors::setup_timed_out };
            return Err(error(config.connect_timeout));
        };
        result
    }

    /// Returns the error for a statement that got no response within the response timeout.
    pub(super) fn timeout_error(&self) -> StoreError {
        if self.is_direct { StoreError::timed_out() } else { errors::timed_out_behind_pooler() }
    }

    /// Locks work without notifications, so only a broken connection is an error.
    async fn listen(&mut self, channel: &str) -> Result<(), StoreError> {
        match self.client.batch_execute(&format!("LISTEN {channel}")).await.map_err(errors::of_setup) {
            Ok(()) => self.is_listening = true,
            Err(error) if error.kind() == StoreErrorKind::Unreachable => return Err(error),
            Err(error) => self.listen_error = Some(error),
        }
        Ok(())
    }

    /// Terminates the backends that missed their cancel request, for example during a network partition. Fails if two
    /// of them remain, so that a server whose backends are stuck is not filled with more.
    async fn end_earlier_backends(&self, channel: &str) -> Result<(), StoreError> {
        let earlier = format!(
            "FROM pg_catalog.pg_stat_activity
            WHERE starts_with(application_name, '{channel} ') AND pid <> pg_backend_pid()"
        );
        // The role may not be allowed to do this, for example after `SET ROLE`.
        let terminated =
            self.query_row(&format!("SELECT count(pg_terminate_backend(pid)) > 1 {earlier}")).await;
        if terminated.is_ok_and(|row| row.is_true(0)) {
            sleep(TERMINATION_TIME).await;
            if self.query_row(&format!("SELECT count(*) > 1 {earlier}")).await?.is_true(0) {
                return Err(errors::stuck_backends());
            }
        }
        Ok(())
    }

    /// Cancels the running statement on the server, and closes the connection. Returns whether the statement was
    /// waiting for a synchronous standby.
    ///
    /// Closing alone is not enough. A backend that waits for a standby or a lock does not notice, and keeps its
    /// connection slot and its locks.
    pub(super) async fn cancel(&mut self, config: &Config) -> bool {
        let cancel = async {
            if cancel::send(self.client.cancel_token(), &self.host, config).await {
                // This waits for the statement to end.
                let _ = self.client.check_connection().await;
            }
        };
        let _ = timeout(MAX_CANCEL_TIME.min(config.response_timeout / 2), Box::pin(cancel)).await;
        self.driver.abort();
        self.take_unconfirmed_commit()
    }

    /// Returns whether the server has given up waiting for its synchronous standby since the previous call. It does
    /// that after a cancel request or a `statement_timeout`, and then reports success with only a warning.
    pub(super) fn take_unconfirmed_commit(&self) -> bool {
        self.has_unconfirmed_commit.swap(false, Ordering::SeqCst)
    }

    /// Starts the task that reads from the socket.
    fn new<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        client: Client,
        mut socket: tokio_postgres::Connection<Socket, S>,
        host: &Host,
        version: String,
        waiters: &Arc<Waiters>,
    ) -> Self {
        let (waiters, has_unconfirmed_commit) = (Arc::clone(waiters), Arc::new(AtomicBool::new(false)));
        let unconfirmed = Arc::clone(&has_unconfirmed_commit);
        // A notice is handled here before the driver reads on, and so before its statement returns.
        let driver = sys::spawn_here(async move {
            while let Some(Ok(message)) = poll_fn(|cx| socket.poll_message(cx)).await {
                match message {
                    AsyncMessage::Notification(notification) => waiters.wake(notification.payload()),
                    // The message is translated, and has no SQLSTATE of its own.
                    AsyncMessage::Notice(notice)
                        if notice.routine() == Some("SyncRepWaitForLSN")
                            && notice.parsed_severity() == Some(Severity::Warning) =>
                    {
                        unconfirmed.store(true, Ordering::SeqCst);
                    }
                    _ => {}
                }
            }
        });
        Self {
            client,
            address: host.to_string(),
            host: host.clone(),
            version,
            encryption: Encryption::None,
            is_direct: false,
            is_listening: false,
            listen_error: None,
            has_schema: false,
            shortcuts: Shortcuts::default(),
            has_unconfirmed_commit,
            driver,
        }
    }

    /// Creates the schema again if a statement has found it missing, as after a test database was reset.
    pub(super) async fn restore_schema(&mut self, config: &Config) -> Result<(), StoreError> {
        if self.has_schema {
            return Ok(());
        }
        let restore = async |connection: &mut Self| {
            let session = connection.session(config, "").await?;
            connection.ensure_schema(&session, config).await
        };
        self.set_up(config, Instant::now(), restore).await
    }

    /// Waits until the server or the network has closed the connection. Drop the connection afterwards.
    pub(super) async fn closed(&mut self) {
        let _ = (&mut self.driver).await;
    }
}

impl Drop for Connection {
    /// Closes the socket. The driver would otherwise keep waiting for the reply to a statement that timed out.
    fn drop(&mut self) {
        self.driver.abort();
    }
}
