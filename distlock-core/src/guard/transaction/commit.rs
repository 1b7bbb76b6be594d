//! `check`, `commit` and `commit_done`: check the locks in the application's transaction, and commit it.

use std::{borrow::BorrowMut, fmt::Write};

use futures_util::future::join_all;

use super::{
    SqlTransaction,
    checked::{CheckedLocks, Record},
    ticket::ANOTHER_STORE,
};
use crate::{
    engine::lease::{Lease, Progress},
    guard::LockGuard,
    store::{
        grant::ServerRun,
        postgres::{CHECK_QUERY, DONE_QUERY},
        retry::send_with_retries,
    },
    types::error::LostReason,
};

/// The SQLSTATEs with which a check reports a lost lock. Above READ COMMITTED, a lease that was deleted after the
/// snapshot causes a serialization failure.
const MAY_BE_LOST: [&str; 2] = ["DL001", "40001"];

/// A value that [`LockGuard::commit_done`] can store: `()`, and with the `replay` feature any type that implements
/// serde's `Serialize` and `Deserialize`.
#[diagnostic::on_unimplemented(
    message = "`commit_done` cannot store `{Self}`",
    note = "pass `()`, or enable the `replay` feature of distlock and derive `Serialize` and `Deserialize`"
)]
pub trait CommitValue: sealed::ToJson + Send {}

#[cfg(not(feature = "replay"))]
impl CommitValue for () {}

#[cfg(feature = "replay")]
#[diagnostic::do_not_recommend]
impl<T: serde::Serialize + serde::de::DeserializeOwned + Send> CommitValue for T {}

mod sealed {
    pub trait ToJson {
        /// Returns `None` if the value cannot be replayed. The reason is logged when the function returns the value.
        fn to_json(&self, max_bytes: usize) -> Option<String>;
    }

    #[cfg(not(feature = "replay"))]
    impl ToJson for () {
        fn to_json(&self, _: usize) -> Option<String> {
            None
        }
    }

    #[cfg(feature = "replay")]
    impl<T: serde::Serialize + serde::de::DeserializeOwned> ToJson for T {
        fn to_json(&self, max_bytes: usize) -> Option<String> {
            crate::util::json::to_stored(self, max_bytes).ok().map(|stored| stored.json)
        }
    }
}

impl LockGuard {
    /// Checks the locks in a PostgreSQL transaction that the caller commits later, and keeps them until it ends.
    ///
    /// Use this in a function that works in its caller's transaction. Its lock would otherwise be released before
    /// the caller commits, and the next holder would not see its writes. This is the check of
    /// [`commit`](Self::commit), for the same locks and the same types of transaction. After it, nobody can acquire
    /// the keys until the transaction has committed or rolled back.
    ///
    /// - **It is not reentrant.** A second call of the locked function in the same transaction waits for that
    ///   transaction, and fails with [`LockError::Busy`](crate::LockError::Busy).
    /// - **Use a finite `wait`.** PostgreSQL cannot see a deadlock between two transactions that wait for each
    ///   other's keys.
    /// - **It fails if the snapshot is older than the lock,** as in a caller's transaction above READ COMMITTED
    ///   that has already run a query.
    /// - **It sets the transaction's idle timeout** to this lock's TTL, which also applies to the caller.
    ///
    /// For a function with `once`, begin a nested transaction and use [`commit_done`](Self::commit_done) instead.
    ///
    /// # Errors
    /// The same as [`commit`](Self::commit). An error from the server aborts the transaction.
    ///
    /// # Cancel safety
    /// If you drop the future, the check may still run, and keep the keys until the transaction ends.
    ///
    /// # Examples
    /// ```no_run
    /// # extern crate distlock_core as distlock;
    /// # use std::time::Duration;
    /// # async fn example(locks: distlock::LockManager, db: &mut tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut transaction = db.transaction().await?;
    /// let lock = locks.lock("account:7").wait(Duration::from_secs(5)).acquire().await?;
    /// lock.check(&mut transaction).await?;
    /// transaction.execute("UPDATE accounts SET cents = 100 WHERE id = 7", &[]).await?;
    /// lock.release().await?;
    /// transaction.commit().await?; // the key stays locked until here
    /// # Ok(()) }
    /// ```
    #[doc(alias("pg_advisory_xact_lock", "transaction"))]
    #[expect(
        clippy::manual_async_fn,
        reason = "rustc cannot always infer `Send` through a driver's lifetimes"
    )]
    pub fn check<T: SqlTransaction>(
        &self,
        transaction: &mut T,
    ) -> impl Future<Output = Result<(), T::Error>> + Send {
        async move { self.run_check::<T, _>(CheckedLocks::of(self), transaction, None).await.map(drop) }
    }

    /// Commits a PostgreSQL transaction, but only if the locks are still held.
    ///
    /// If the commit succeeds, nobody else has held any of the locks between their grants and the commit. A stale
    /// write therefore cannot commit, however long this process is paused. This covers the same locks as a
    /// [`ticket`](Self::ticket): this guard's, those that its function runs under, and those that enclose this
    /// call.
    ///
    /// `transaction` is a `tokio_postgres::Transaction`, or with the `sqlx` feature a `sqlx::Transaction`. It must be
    /// in the database that holds the locks. For a function with `once`, use [`commit_done`](Self::commit_done).
    ///
    /// # Errors
    /// Returns the driver's error. If the cause is a lost lock, this method also marks that lock as lost, so a locked
    /// function fails with [`LockError::Lost`](crate::LockError::Lost) whatever it returns. As with any commit, a
    /// broken connection leaves the outcome unknown.
    ///
    /// A sqlx transaction that has already ended, as it does if a nested `begin` is cancelled, fails with
    /// `sqlx::Error::Protocol`.
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction is rolled back, unless `COMMIT` has already been sent.
    ///
    /// # Examples
    /// ```no_run
    /// # extern crate distlock_core as distlock;
    /// # async fn example(locks: distlock::LockManager, db: &mut tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let lock = locks.lock("account:7").acquire().await?;
    /// let transaction = db.transaction().await?;
    /// transaction.execute("UPDATE accounts SET cents = 100 WHERE id = 7", &[]).await?;
    /// lock.commit(transaction).await?;
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias("fencing", "transaction"))]
    #[expect(
        clippy::manual_async_fn,
        reason = "rustc cannot always infer `Send` through a driver's lifetimes"
    )]
    pub fn commit<T: SqlTransaction>(
        &self,
        transaction: T,
    ) -> impl Future<Output = Result<(), T::Error>> + Send {
        async move { self.run_check::<T, T>(CheckedLocks::of(self), transaction, None).await?.commit().await }
    }

    /// Commits a PostgreSQL transaction together with the completion record of [`once`](crate::LockRequest::once), and
    /// returns `value`.
    ///
    /// This checks the locks as [`commit`](Self::commit) does. Either the transaction's writes and the record both
    /// commit, or neither does. So if the caller retries until it succeeds, the writes take effect exactly once within
    /// the `once` window. After this call, distlock never creates the record itself.
    ///
    /// The record belongs to this guard's `once`, or else to the `once` of another attribute on the same function. The
    /// function's other `once` attributes on this manager are recorded too, unless they have a `guard`.
    ///
    /// With `replay`, the record holds `value`, which should be what the function returns inside `Ok`. If this method
    /// returns `Ok` and the function then returns another value, distlock updates the record and logs a warning. If
    /// this method fails or is dropped, the record keeps `value`. A value above `max_replay_bytes` is left out of the
    /// record, and does not fail the commit.
    ///
    /// # Errors
    /// The same as [`commit`](Self::commit). The server also rejects a lock without `once` (SQLSTATE `22023`), and a
    /// second commit of the same record (`23505`).
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction is rolled back, unless `COMMIT` has already been sent. A retry of the
    /// locked function is safe in both cases.
    ///
    /// # Examples
    /// ```no_run
    /// # extern crate distlock_core as distlock;
    /// # use std::time::Duration;
    /// # async fn example(locks: distlock::LockManager, db: &mut tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let lock = locks.lock("interest:2026-12").once(Duration::from_secs(40 * 24 * 3600)).acquire().await?;
    /// let transaction = db.transaction().await?;
    /// transaction.execute("UPDATE accounts SET cents = cents + cents / 100", &[]).await?;
    /// lock.commit_done(transaction, ()).await?;
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias("exactly once", "idempotency key"))]
    pub fn commit_done<T: SqlTransaction, V: CommitValue>(
        &self,
        transaction: T,
        value: V,
    ) -> impl Future<Output = Result<V, T::Error>> + Send {
        // This happens before the first poll, so that a future that is never awaited leaves no record either.
        let locks = CheckedLocks::of(self);
        let mut records = locks.as_ref().map(CheckedLocks::records).unwrap_or_default();
        let json = assign_result(&mut records, &value);
        let has_other_commit_in_doubt =
            locks.as_ref().is_some_and(|locks| locks.has_other_commit_in_doubt(&records));
        for record in &records {
            record.leave_to_transaction(Progress::InDoubt);
        }
        async move {
            let done = Some((&records[..], json.as_deref()));
            self.run_check::<T, T>(locks, transaction, done).await?.commit().await?;
            for (place, record) in records.iter().enumerate() {
                // An earlier commit through another guard may have stored the other records.
                record.leave_to_transaction(match place {
                    0 => Progress::Committed { payload: payload(record, json.as_deref()) },
                    _ if has_other_commit_in_doubt => Progress::InDoubt,
                    _ => Progress::Committed { payload: None },
                });
            }
            Ok(value)
        }
    }

    /// Runs `distlock.check`, or `distlock.done` if `done` has the records and their result.
    ///
    /// The call chain is read at the first poll, because `guard.run(lock.commit(tx))` only encloses the commit from
    /// then on.
    async fn run_check<'a, T: SqlTransaction, B: BorrowMut<T>>(
        &self,
        locks: Option<CheckedLocks<'a>>,
        mut transaction: B,
        done: Option<(&[Record], Option<&str>)>,
    ) -> Result<Checked<'a, B>, T::Error> {
        let locks = locks.map(CheckedLocks::with_call_chain);
        let (records, json) = done.unwrap_or_default();
        let ticket = locks.as_ref().map_or_else(|| ANOTHER_STORE.to_owned(), |locks| locks.ticket(records));
        let checked = if done.is_some() {
            transaction
                .borrow_mut()
                .query_text(DONE_QUERY, &[Some(&ticket), json.map(to_ascii).as_deref()])
                .await
        } else {
            transaction.borrow_mut().query_text(CHECK_QUERY, &[Some(&ticket)]).await
        };
        let Some(locks) = locks else { return checked.map(|_| Checked { transaction, top_level: None }) };
        match checked {
            Ok(reply) => {
                let (is_top_level, run) = reply.split_once(' ').unwrap_or_default();
                let run = ServerRun::new(run);
                locks.add_commit(&run, true);
                Ok(Checked { transaction, top_level: (is_top_level == "t").then_some((locks, run)) })
            }
            Err(error) => {
                // Behind a pooler, the renewals may need the transaction's server connection.
                drop(transaction);
                if T::sqlstate(&error).is_some_and(|code| MAY_BE_LOST.contains(&&*code)) {
                    let renewals: Vec<_> =
                        locks.leases().map(|(lease, _)| self.lose_if_denied(lease)).collect();
                    join_all(renewals).await;
                }
                Err(error)
            }
        }
    }

    /// The check also fails for a lease that is still held, if the transaction is older than the lease or is in another
    /// database. Only the store knows the difference.
    async fn lose_if_denied(&self, lease: &Lease) {
        let renew = || self.keeper.manager.store.renew(&lease.key, &lease.owner, lease.options.ttl);
        if let Ok(false) = send_with_retries(renew).await {
            lease.lose(LostReason::NotOwner);
        }
    }
}

/// A transaction that has passed its check.
struct Checked<'a, T> {
    transaction: T,
    /// The locks and the server's run, unless the transaction may be a savepoint, which stays open after its commit.
    top_level: Option<(CheckedLocks<'a>, ServerRun)>,
}

impl<T: SqlTransaction> Checked<'_, T> {
    async fn commit(self) -> Result<(), T::Error> {
        self.transaction.commit().await?;
        if let Some((locks, run)) = self.top_level {
            locks.add_commit(&run, false);
        }
        Ok(())
    }
}

/// Decides which records take `value`, and returns its JSON if any record does.
///
/// The caller has chosen `value` for the first record. Another record only takes a value of the function's result type,
/// because `()` would be replayed as `None`, for example.
#[cfg(feature = "replay")]
fn assign_result<V: CommitValue>(records: &mut [Record], value: &V) -> Option<String> {
    let mut result = None;
    for (place, record) in records.iter_mut().enumerate() {
        let replay = record.lease.ticket.as_ref().and_then(|state| state.replay.get());
        let replay = replay.filter(|replay| place == 0 || replay.value_type == std::any::type_name::<V>());
        let json = replay.and_then(|replay| value.to_json(replay.max_bytes));
        record.takes_result = json.is_some();
        result = result.or(json);
    }
    result
}

/// Returns what `distlock.done` has stored in a record with `replay`.
#[cfg(feature = "replay")]
fn payload(record: &Record, json: Option<&str>) -> Option<String> {
    let fingerprint = &record.lease.ticket.as_ref()?.replay.get()?.fingerprint;
    Some(match json.filter(|_| record.takes_result) {
        Some(json) => format!("{fingerprint}\n{json}"),
        None => fingerprint.clone(),
    })
}

#[cfg(not(feature = "replay"))]
fn assign_result<V: CommitValue>(_: &mut [Record], value: &V) -> Option<String> {
    value.to_json(0)
}

#[cfg(not(feature = "replay"))]
fn payload(_: &Record, _: Option<&str>) -> Option<String> {
    None
}

/// Escapes all characters beyond ASCII, so that a database in any encoding accepts the JSON as `text`. Such characters
/// only occur inside strings.
fn to_ascii(json: &str) -> String {
    json.encode_utf16().fold(String::with_capacity(json.len()), |mut ascii, unit| {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => ascii.push(byte.into()),
            // Writing to a `String` cannot fail.
            _ => _ = write!(ascii, "\\u{unit:04x}"),
        }
        ascii
    })
}
