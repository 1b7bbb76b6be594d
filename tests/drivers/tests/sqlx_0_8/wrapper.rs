use distlock::{SqlExecutor, SqlTransaction};
use sqlx::{Connection, Error, Postgres, Transaction};

/// Use it as in `lock.commit(Checked(tx))`.
struct Checked<'c>(Transaction<'c, Postgres>);

impl SqlExecutor for Checked<'_> {
    type Error = Error;

    async fn query_text(&mut self, sql: &'static str, arguments: &[Option<&str>]) -> Result<String, Error> {
        // Outside a transaction, the check would commit by itself.
        if !self.0.is_in_transaction() {
            return Err(Error::Protocol("the transaction has already been rolled back".into()));
        }
        let mut query = sqlx::query_scalar(sql);
        for argument in arguments {
            query = query.bind(*argument);
        }
        query.fetch_one(&mut *self.0).await
    }

    fn sqlstate(error: &Error) -> Option<String> {
        Some(error.as_database_error()?.code()?.into_owned())
    }
}

impl SqlTransaction for Checked<'_> {
    async fn commit(self) -> Result<(), Error> {
        self.0.commit().await
    }
}
