//! `LockManager::check_database`: verifies at startup that the application's transactions can see the locks.

use super::driver::SqlExecutor;
use crate::{
    manager::LockManager,
    store::postgres::CHECK_QUERY,
    types::error::{LockError, StoreError, StoreErrorKind},
    util::sys,
};

impl LockManager {
    /// Fails unless this manager keeps its locks in the database of `pool`.
    ///
    /// Call this at startup if you use [`commit`](crate::LockGuard::commit),
    /// [`commit_done`](crate::LockGuard::commit_done) or tickets. With a wrong URL, those would only fail after your
    /// function has done its other work, such as charging a card.
    ///
    /// `pool` is a `&tokio_postgres::Client`, or with the `sqlx` feature a `&sqlx::PgPool` of sqlx 0.9. For
    /// another driver, pass any [`SqlExecutor`], such as the wrapper of a new transaction. This method takes a lock with
    /// a random key, and checks its ticket through `pool`. So it also verifies the privileges of the pool's role.
    ///
    /// # Errors
    /// - [`LockError::Config`] if the locks are in another store or database, or if the pool cannot check them.
    /// - [`LockError::Store`] if the manager or the pool cannot reach its server.
    ///
    /// # Cancel safety
    /// If you drop the future, the lock is released in the background.
    ///
    /// # Examples
    /// ```no_run
    /// # extern crate distlock_core as distlock;
    /// # async fn example(url: &str, client: tokio_postgres::Client) -> Result<(), distlock::LockError> {
    /// let locks = distlock::LockManager::connect(url).await?;
    /// locks.check_database(&client).await?;
    /// # Ok(()) }
    /// ```
    pub async fn check_database<P: SqlExecutor>(&self, mut pool: P) -> Result<(), LockError> {
        let guard = self.lock(format!("distlock-probe:{}", sys::random_uuid())).acquire().await?;
        let checked = if guard.leases().all(|lease| lease.ticket.is_some()) {
            let checked =
                guard.run(async { pool.query_text(CHECK_QUERY, &[Some(&guard.ticket())]).await }).await?;
            checked.map(drop).map_err(|error| explain::<P>(error, guard.key()))
        } else {
            Err(LockError::config(
                "the locks are not in PostgreSQL, so transactions cannot check them; connect the manager to the \
                 same URL as the pool",
            ))
        };
        guard.finish().await;
        checked
    }
}

fn explain<P: SqlExecutor>(error: P::Error, key: &str) -> LockError {
    let reason = match P::sqlstate(&error).as_deref() {
        // The lease, the schema or the routine does not exist.
        Some("DL001" | "3F000" | "42883") => {
            "the locks are in another database than the pool's, so its transactions cannot check them; connect the \
             manager to the same URL as the pool"
        }
        Some("42501") => {
            "the pool's role may not use the `distlock` schema; run `distlock doctor` with the pool's URL to see the \
             missing grant"
        }
        Some("25006") => {
            "the pool's transactions are read-only, so they cannot check locks; connect it to the primary"
        }
        _ => {
            let failed = StoreError::new(StoreErrorKind::Unavailable, "the pool failed to check a lock");
            return failed.with_source(error).for_key(key);
        }
    };
    LockError::config(reason)
}
