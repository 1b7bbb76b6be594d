//! The callback that provides the password of each new PostgreSQL connection.

use std::{error::Error, fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::timeout;

use crate::{
    runtime::background_runtime,
    types::error::{StoreError, StoreErrorKind},
    util::sync::OnDrop,
};

/// The result of a [password callback](crate::LockManagerBuilder::password_callback): a password, and optionally a
/// user name.
///
/// You only need this type if the user name changes too, as with Vault's dynamic credentials. Otherwise, return the
/// password as a `String`. The `Debug` output shows neither value.
///
/// # Examples
/// ```
/// # extern crate distlock_core as distlock;
/// let login = distlock::PostgresLogin::new("secret").username("v-shop-x7Kq");
/// ```
#[derive(Clone)]
pub struct PostgresLogin {
    pub(super) username: Option<String>,
    pub(super) password: String,
}

impl PostgresLogin {
    /// Creates a login with this password, which is used verbatim, and the configured user name.
    pub fn new(password: impl Into<String>) -> Self {
        Self { username: None, password: password.into() }
    }

    /// Replaces the configured user name. An empty string keeps that name.
    #[must_use]
    pub fn username(mut self, username: impl Into<String>) -> Self {
        self.username = Some(username.into()).filter(|username| !username.is_empty());
        self
    }
}

impl From<String> for PostgresLogin {
    fn from(password: String) -> Self {
        Self::new(password)
    }
}

impl fmt::Debug for PostgresLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresLogin").finish_non_exhaustive()
    }
}

#[derive(Clone)]
pub(crate) struct PasswordCallback(Arc<dyn Fn() -> LoginFuture + Send + Sync>);

type LoginFuture = BoxFuture<'static, Result<PostgresLogin, Box<dyn Error + Send + Sync>>>;

impl PasswordCallback {
    pub(crate) fn new<F, L, E>(callback: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<L, E>> + Send + 'static,
        L: Into<PostgresLogin>,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        Self(Arc::new(move || {
            let login = callback();
            Box::pin(async move { login.await.map(Into::into).map_err(Into::into) })
        }))
    }

    /// Runs the callback on the background runtime. Every error is transient.
    ///
    /// The callback gets a separate task, so that its panic does not end the task that owns the connection.
    pub(super) async fn call(self, connect_timeout: Duration) -> Result<PostgresLogin, StoreError> {
        let failed = |how: String| {
            StoreError::new(StoreErrorKind::Unavailable, format!("the password callback {how}"))
        };
        let runtime = background_runtime()?;
        let task = runtime.spawn(async move { (self.0)().await });
        let handle = task.abort_handle();
        let _cancel = OnDrop(move || handle.abort());
        match timeout(connect_timeout, task).await {
            Ok(Ok(login)) => login.map_err(|error| failed(format!("failed: {error}"))),
            // The panic's message could contain the password.
            Ok(Err(_)) => Err(failed("panicked".to_owned())),
            Err(_) => Err(failed(format!(
                "timed out after {connect_timeout:?}; check the source of the password, or raise `connect_timeout`"
            ))),
        }
    }
}
