//! The ticket, with which a PostgreSQL transaction verifies a lock. `distlock.check` in the store's
//! `schema/public.sql` parses it.

use std::fmt::Write;

use super::{checked_locks::CheckedLocks, record::Record};
use crate::{
    engine::lease::{Lease, Progress, Relation, TicketState},
    guard::LockGuard,
    util::hex::Hex,
};

/// The ticket of a lock that is not in PostgreSQL. `distlock.check` explains it in its error.
pub(super) const ANOTHER_STORE: &str = "distlock1,another store";

/// Which locks the check skips if the transaction's snapshot cannot see their leases. Above READ COMMITTED, such a lease
/// was either granted after the snapshot or lost before it.
#[derive(Clone, Copy)]
pub(super) enum MaySkip {
    /// Every lock that only encloses the commit. This is for the library's own check, which then asks the store.
    AllEnclosing,
    /// The same, unless the guard has run inside the lock. Nobody asks the store about a user's ticket, so it skips less.
    OnlyAroundCommit,
    Nothing,
}

impl MaySkip {
    fn includes(self, relation: Relation) -> bool {
        match self {
            Self::AllEnclosing => matches!(relation, Relation::AroundCommit | Relation::AroundRun),
            Self::OnlyAroundCommit => relation == Relation::AroundCommit,
            Self::Nothing => false,
        }
    }
}

/// What happens to the transaction after the check.
#[derive(Clone, Copy)]
pub(super) enum AfterCheck {
    /// The user ends it, possibly after a `once` has stored its record.
    StaysOpen,
    /// The library commits it, which only leaves it open if it is a savepoint.
    Commits,
}

impl LockGuard {
    /// Returns the argument for the SQL function `distlock.check`.
    ///
    /// Use this with a driver that [`commit`](Self::commit) does not support, or to protect a single statement.
    /// `SELECT distlock.check($1)` fails its transaction if a lock has been lost, and otherwise keeps others from
    /// acquiring the locks until the transaction ends. A stale write therefore cannot commit, however long this
    /// process is paused. The transaction must be in the database that holds the locks.
    /// "Known server bugs" in `distlock::guide::guarantees` has two rare exceptions.
    ///
    /// A ticket covers these locks, if they belong to the guard's manager:
    ///
    /// - all keys of this guard,
    /// - the other `#[distributed_lock]` attributes of the guard's function,
    /// - the running locked functions and [`run`](Self::run)s under which the guard was acquired, and
    /// - every locked function and `run` that encloses the call of this method in this task.
    ///
    /// It covers no other guard that you hold by hand, and no caller across `detach`. A ticket cannot renew or release a
    /// lock. If the manager uses a store other than PostgreSQL, the check rejects the ticket with SQLSTATE `22023`.
    ///
    /// **Above READ COMMITTED, also check a ticket from the guard of each lock of the last kind.** This ticket's check
    /// can skip such a lock if it was lost before the transaction's snapshot. [`commit`](Self::commit) and
    /// [`check`](Self::check) do not have that limit.
    ///
    /// Like [`check`](Self::check), the SQL function rejects a transaction that began before a `once` around this call.
    ///
    /// For `distlock.done`, use [`done_ticket`](Self::done_ticket). `distlock::guide::postgres_transactions` has the
    /// limits, and code for several drivers.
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
        locks.ticket(&[], MaySkip::OnlyAroundCommit, AfterCheck::StaysOpen)
    }

    /// Returns the argument for the SQL function `distlock.done`, and leaves the completion record of
    /// [`once`](crate::LockRequest::once) to your transaction.
    ///
    /// Use this with a driver that [`commit_done`](Self::commit_done) does not support. `SELECT distlock.done($1)`
    /// checks the same locks as a [`ticket`](Self::ticket), and inserts the same records as `commit_done`. With
    /// `replay`, pass the JSON of the function's result as the second argument. Only the first record gets that JSON. The
    /// others get their result when the function returns.
    ///
    /// Above READ COMMITTED, the [limit of a ticket](Self::ticket) applies too.
    ///
    /// After this call, distlock never creates the record itself. If no transaction commits `distlock.done`, the
    /// work does not count as completed, even if the function succeeds.
    ///
    /// # Examples
    /// ```no_run
    /// # extern crate distlock_core as distlock;
    /// # use std::time::Duration;
    /// # async fn example(locks: distlock::LockManager, db: &mut tokio_postgres::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let lock = locks.lock("statements:2026-12").once(Duration::from_secs(40 * 24 * 3600)).acquire_once().await?;
    /// let transaction = db.transaction().await?;
    /// let insert = "INSERT INTO statements (account, month, cents) SELECT id, $1, cents FROM accounts";
    /// transaction.execute(insert, &[&"2026-12"]).await?;
    /// transaction.execute("SELECT distlock.done($1)", &[&lock.done_ticket()]).await?;
    /// transaction.commit().await?;
    /// lock.complete().await?;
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
        locks.ticket(&records, MaySkip::OnlyAroundCommit, AfterCheck::StaysOpen)
    }
}

impl CheckedLocks<'_> {
    /// Returns the ticket. `distlock.done` stores the `records`, or else only the record of the first `once`.
    pub(super) fn ticket(&self, records: &[Record], may_skip: MaySkip, after: AfterCheck) -> String {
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
                Some(relation) if may_skip.includes(relation) && lease.check().is_ok() => ",?",
                Some(_) => ",+",
            });
            if record.is_some_and(|record| !record.takes_result) {
                ticket.push('-');
            }
            push_grant(&mut ticket, lease, state);
            if record.is_some() && !is_first(lease) {
                // Writing to a `String` cannot fail.
                let _ = write!(ticket, ":{}:{}", window_ms(lease), Hex(fingerprint(lease).as_bytes()));
            }
        }
        for (lease, state) in self.separate_onces() {
            ticket.push_str(match after {
                AfterCheck::StaysOpen => ",!",
                AfterCheck::Commits => ",^",
            });
            push_grant(&mut ticket, lease, state);
        }
        ticket
    }
}

fn push_grant(ticket: &mut String, lease: &Lease, state: &TicketState) {
    // Writing to a `String` cannot fail.
    let _ = write!(ticket, "{}:{}", Hex(lease.key.as_str().as_bytes()), state.grant.id.simple());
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
