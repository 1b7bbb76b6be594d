//! The little that distlock needs from a PostgreSQL driver.

use std::error::Error;

use tokio_postgres::types::{ToSql, Type};

/// A pool, connection or transaction of a PostgreSQL driver, as
/// [`LockManager::check_database`](crate::LockManager::check_database) takes it.
///
/// distlock implements this for tokio-postgres, and with the `sqlx` feature for sqlx 0.9. For another driver,
/// implement it for a wrapper of the driver's type, or pass a [ticket](crate::LockGuard::ticket) to the SQL functions
/// yourself.
#[diagnostic::on_unimplemented(
    message = "distlock cannot run queries through `{Self}`",
    note = "`check_database` takes a `&tokio_postgres::Client` or a `&sqlx::PgPool`; `check`, `commit` and `commit_done` take a transaction",
    note = "for sqlx 0.9, enable the `sqlx` feature of distlock",
    note = "for sqlx 0.8, disable that feature, copy the `Checked` wrapper from the manual (`distlock::guide::postgres_transactions`, \"sqlx 0.8 and other wrappers\"), and pass `Checked(tx)`, or `Checked(pool.begin().await?)` to `check_database`",
    note = "for deadpool-postgres, write `let client: &mut tokio_postgres::Client = &mut pooled;`, and pass `client.transaction().await?`, or `&*client` to `check_database`"
)]
pub trait SqlExecutor: Send {
    /// The driver's error.
    type Error: Error + Send + Sync + 'static;

    /// Runs a query that returns one row with one `text` column. All arguments have the type `text`, and `None` is NULL.
    fn query_text(
        &mut self,
        query: &'static str,
        arguments: &[Option<&str>],
    ) -> impl Future<Output = Result<String, Self::Error>> + Send;

    /// Returns the SQLSTATE of an error, if the server has sent it.
    fn sqlstate(error: &Self::Error) -> Option<String>;
}

/// An open transaction of a PostgreSQL driver, as [`LockGuard::commit`](crate::LockGuard::commit),
/// [`LockGuard::commit_done`](crate::LockGuard::commit_done) and [`LockGuard::check`](crate::LockGuard::check) take it.
///
/// Dropping the transaction must roll it back. If the driver can tell that the transaction has already ended,
/// [`query_text`](SqlExecutor::query_text) must fail without running the query.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a PostgreSQL transaction that distlock can commit",
    note = "pass a `tokio_postgres::Transaction` or a `sqlx::Transaction`: by value to commit it, or as `&mut` to `check`",
    note = "for sqlx 0.9, enable the `sqlx` feature of distlock",
    note = "for sqlx 0.8, disable that feature, copy the `Checked` wrapper from the manual (`distlock::guide::postgres_transactions`, \"sqlx 0.8 and other wrappers\"), and pass `Checked(tx)` to `commit` or `commit_done`",
    note = "for a borrowed transaction of sqlx 0.8, replace `check` with the query `SELECT distlock.check($1)`, and bind `lock.ticket()`",
    note = "for deadpool-postgres, write `let client: &mut tokio_postgres::Client = &mut pooled;`, and pass `client.transaction().await?`",
    note = "for another driver, pass `lock.ticket()` to `distlock.check`, or `lock.done_ticket()` to `distlock.done`"
)]
pub trait SqlTransaction: SqlExecutor {
    /// Commits the transaction.
    fn commit(self) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// Uses an unnamed statement, which also works through a pooler.
async fn query_text(
    client: &tokio_postgres::Client,
    query: &str,
    arguments: &[Option<&str>],
) -> Result<String, tokio_postgres::Error> {
    let arguments: Vec<_> = arguments.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
    client.query_typed_one(query, &arguments).await?.try_get(0)
}

impl SqlExecutor for &tokio_postgres::Client {
    type Error = tokio_postgres::Error;

    async fn query_text(
        &mut self,
        query: &'static str,
        arguments: &[Option<&str>],
    ) -> Result<String, Self::Error> {
        query_text(self, query, arguments).await
    }

    fn sqlstate(error: &Self::Error) -> Option<String> {
        error.code().map(|code| code.code().to_owned())
    }
}

impl SqlExecutor for tokio_postgres::Transaction<'_> {
    type Error = tokio_postgres::Error;

    async fn query_text(
        &mut self,
        query: &'static str,
        arguments: &[Option<&str>],
    ) -> Result<String, Self::Error> {
        query_text(self.client(), query, arguments).await
    }

    fn sqlstate(error: &Self::Error) -> Option<String> {
        <&tokio_postgres::Client>::sqlstate(error)
    }
}

impl SqlTransaction for tokio_postgres::Transaction<'_> {
    async fn commit(self) -> Result<(), Self::Error> {
        tokio_postgres::Transaction::commit(self).await
    }
}

#[cfg(feature = "sqlx")]
mod for_sqlx {
    use sqlx::{Connection, Error, PgExecutor, PgPool, Postgres, Transaction};

    use super::{SqlExecutor, SqlTransaction};

    const ENDED: &str = "distlock: the transaction has already been rolled back, probably because a nested `begin` failed \
                         or was cancelled; return its error, and call `begin` outside `timeout` and `select!`";

    async fn query_text(
        executor: impl PgExecutor<'_>,
        query: &'static str,
        arguments: &[Option<&str>],
    ) -> Result<String, Error> {
        let mut query = sqlx::query_scalar(query);
        for argument in arguments {
            query = query.bind(*argument);
        }
        query.fetch_one(executor).await
    }

    impl SqlExecutor for &PgPool {
        type Error = Error;

        async fn query_text(
            &mut self,
            query: &'static str,
            arguments: &[Option<&str>],
        ) -> Result<String, Error> {
            query_text(*self, query, arguments).await
        }

        fn sqlstate(error: &Error) -> Option<String> {
            Some(error.as_database_error()?.code()?.into_owned())
        }
    }

    impl SqlExecutor for Transaction<'_, Postgres> {
        type Error = Error;

        async fn query_text(
            &mut self,
            query: &'static str,
            arguments: &[Option<&str>],
        ) -> Result<String, Error> {
            // If a nested `begin` fails or is cancelled, sqlx rolls back one level too many. The check would then commit
            // by itself.
            if !self.is_in_transaction() {
                return Err(Error::Protocol(ENDED.to_owned()));
            }
            query_text(&mut **self, query, arguments).await
        }

        fn sqlstate(error: &Error) -> Option<String> {
            <&PgPool>::sqlstate(error)
        }
    }

    impl SqlTransaction for Transaction<'_, Postgres> {
        async fn commit(self) -> Result<(), Error> {
            Transaction::commit(self).await
        }
    }
}
