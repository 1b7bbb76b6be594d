//! The ticket, with which a PostgreSQL transaction verifies a lock. `distlock.check` in the store's
//! `schema/public.sql` parses it.

use std::fmt::Write;

use super::{checked_locks::CheckedLocks, record::Record};
use crate::{
    engine::lease::{Lease, Progress, Relation},
    guard::LockGuard,
    util::hex::Hex,
};

/// The ticket of a lock that is not in PostgreSQL. `distlock.check` explains it in its error.
pub(super) const ANOTHER_STORE: &str = "distlock1,another store";

impl LockGuard {
    /// Returns the argument for the SQL function `distlock.check`.
    ///
    /// Use this with a driver that [`commit`](Self::commit) does not support, or to protect a single statement.
    /// `SELECT distlock.check($1)` fails its transaction if a lock has been lost, and otherwise keeps others from
    /// acquiring the locks until the transaction ends. A stale write therefore cannot commit, however long this
    /// process is paused. The transaction must be in the database that holds the locks.
    ///
    /// A ticket covers these locks, if they belong to the guard's manager:
    ///
    /// - all keys of this guard,
    /// - the other `#[distributed_lock]` attributes of the guard's function, and that function's running callers, and
    /// - every locked function and [`run`](Self::run) that encloses the call of this method.
    ///
    /// It covers no other guard that you hold by hand, and no caller across `detach` or a spawned task. Above READ
    /// COMMITTED, the check skips a lock of the last kind if the transaction's snapshot cannot see its lease. A ticket
    /// cannot renew or release a lock. If the manager uses a store other than PostgreSQL, the check rejects the ticket
    /// with SQLSTATE `22023`.
    ///
    /// For `distlock.done`, use [`done_ticket`](Self::done_ticket). `distlock::guide::postgres` has the limits, and
    /// code for several drivers.
    ///
    /// # Examples
    /// ```no_run
    /// # extern crate distlock_core as distlock;
    /// # async fn example(locks: distlock::LockManager, db: &tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let lock = locks.lock("account:7").acquire().await?;
    /// let update = "UPDATE accounts SET cents = 100 WHERE id = 7 AND distlock.check($1)";
    /// db.execute(update, &[&lock.ticket()]).await?;
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias("fencing", "transaction"))]
    #[must_use]
    pub fn ticket(&self) -> String {
        let Some(locks) = CheckedLocks::of(self) else { return ANOTHER_STORE.to_owned() };
        let locks = locks.with_call_chain();
        locks.tie_onces_to_unseen_commit();
        locks.ticket(&[])
    }

    /// Returns the argument for the SQL function `distlock.done`, and leaves the completion record of
    /// [`once`](crate::LockRequest::once) to your transaction.
    ///
    /// Use this with a driver that [`commit_done`](Self::commit_done) does not support. `SELECT distlock.done($1)`
    /// checks the same locks as a [`ticket`](Self::ticket), and inserts the same records as `commit_done`. With
    /// `replay`, pass the JSON of the function's result as the second argument. Only the first record gets that JSON. The
    /// others get their result when the function returns.
    ///
    /// After this call, distlock never creates the record itself. If no transaction commits `distlock.done`, the
    /// work does not count as completed, even if the function succeeds.
    ///
    /// # Examples
    /// ```no_run
    /// # extern crate distlock_core as distlock;
    /// # use std::time::Duration;
    /// # async fn example(locks: distlock::LockManager, db: &mut tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let lock = locks.lock("interest:2026-12").once(Duration::from_secs(40 * 24 * 3600)).acquire().await?;
    /// let transaction = db.transaction().await?;
    /// transaction.execute("UPDATE accounts SET cents = cents + cents / 100", &[]).await?;
    /// transaction.execute("SELECT distlock.done($1)", &[&lock.done_ticket()]).await?;
    /// transaction.commit().await?;
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn done_ticket(&self) -> String {
        let Some(locks) = CheckedLocks::of(self) else { return ANOTHER_STORE.to_owned() };
        let locks = locks.with_call_chain();
        let mut records = locks.records();
        for (place, record) in records.iter_mut().enumerate() {
            record.takes_result = place == 0;
            record.leave_to_transaction(Progress::Unseen);
        }
        locks.tie_onces_to_unseen_commit();
        locks.ticket(&records)
    }
}

impl CheckedLocks<'_> {
    /// Returns the ticket. `distlock.done` stores the `records`, or else only the record of the first `once`.
    pub(super) fn ticket(&self, records: &[Record]) -> String {
        let first =
            records.first().map(|record| &*record.lease).or_else(|| self.first_once().map(|lease| &**lease));
        let mut ticket = match first {
            Some(lease) => format!("distlock1,{},{}", window_ms(lease), Hex(fingerprint(lease).as_bytes())),
            None => "distlock1,,".to_owned(),
        };
        let is_first = |lease: &Lease| first.is_some_and(|first| std::ptr::eq(first, lease));
        let mut leases: Vec<_> = self.leases().collect();
        leases.sort_by_key(|(lease, _)| !is_first(lease));
        for (lease, relation) in leases {
            let Some(state) = &lease.ticket else { return ANOTHER_STORE.to_owned() };
            let record = records.iter().find(|record| std::ptr::eq(&raw const *record.lease, lease));
            ticket.push_str(match relation {
                None => ",",
                // A lease that is known to be lost must not pass for one that the snapshot cannot see yet.
                Some(Relation::AroundCommit) if lease.check().is_ok() => ",?",
                Some(_) => ",+",
            });
            if lease.options.once.is_some() {
                ticket.push('!');
            }
            if record.is_some_and(|record| !record.takes_result) {
                ticket.push('-');
            }
            // Writing to a `String` cannot fail.
            let _ = write!(ticket, "{}:{}", Hex(lease.key.as_str().as_bytes()), state.grant.id.simple());
            if record.is_some() && !is_first(lease) {
                let _ = write!(ticket, ":{}:{}", window_ms(lease), Hex(fingerprint(lease).as_bytes()));
            }
        }
        ticket
    }
}

fn window_ms(lease: &Lease) -> u128 {
    lease.options.once.unwrap_or_default().as_nanos().div_ceil(1_000_000)
}

#[cfg(feature = "replay")]
fn fingerprint(lease: &Lease) -> &str {
    lease.ticket.as_ref().and_then(|state| state.replay.get()).map_or("", |replay| &replay.fingerprint)
}

#[cfg(not(feature = "replay"))]
fn fingerprint(_: &Lease) -> &'static str {
    ""
}
