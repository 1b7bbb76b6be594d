//! Runs the check in the application's transaction, and commits the transaction if it has passed.

use std::{borrow::BorrowMut, fmt::Write};

use futures_util::future::join_all;

use super::{SqlTransaction, checked_locks::CheckedLocks, record::Record, ticket::ANOTHER_STORE};
use crate::{
    engine::lease::{Commits, Lease},
    guard::LockGuard,
    store::{
        postgres::{CHECK_QUERY, DONE_QUERY},
        retry::send_with_retries,
        server_run::ServerRun,
    },
    types::error::LostReason,
};

/// The SQLSTATEs with which a check reports a lost lock. Above READ COMMITTED, a lease that was deleted after the
/// snapshot causes a serialization failure.
const MAY_BE_LOST: [&str; 2] = ["DL001", "40001"];

/// The SQL function that checks the locks.
#[derive(Clone, Copy)]
pub(super) enum Statement<'a> {
    /// `distlock.check`
    Check,
    /// `distlock.done`, which also stores the records, with this JSON as their result.
    Done { records: &'a [Record], json: Option<&'a str> },
}

impl<'a> Statement<'a> {
    fn records(self) -> &'a [Record] {
        match self {
            Self::Check => &[],
            Self::Done { records, .. } => records,
        }
    }

    async fn run<T: SqlTransaction>(self, transaction: &mut T, ticket: &str) -> Result<String, T::Error> {
        match self {
            Self::Check => transaction.query_text(CHECK_QUERY, &[Some(ticket)]).await,
            Self::Done { json, .. } => {
                transaction.query_text(DONE_QUERY, &[Some(ticket), json.map(to_ascii).as_deref()]).await
            }
        }
    }
}

/// A transaction that has passed its check. `B` is the transaction, or a reference to it.
pub(super) struct CheckedTransaction<'a, B> {
    transaction: B,
    /// The locks and the server's run, unless the transaction may be a savepoint, which stays open after its commit.
    top_level: Option<(CheckedLocks<'a>, ServerRun)>,
}

impl<'a, B> CheckedTransaction<'a, B> {
    /// Checks the locks of a commit through `guard`.
    ///
    /// The call chain is read at the first poll, because `guard.run(lock.commit(tx))` only encloses the commit from
    /// then on.
    pub(super) async fn check<T: SqlTransaction>(
        guard: &'a LockGuard,
        mut transaction: B,
        statement: Statement<'_>,
    ) -> Result<Self, T::Error>
    where
        B: BorrowMut<T>,
    {
        let Some(locks) = CheckedLocks::of(guard).map(CheckedLocks::with_call_chain) else {
            // The server's error explains the mistake, and has the type that the caller expects.
            statement.run(transaction.borrow_mut(), ANOTHER_STORE).await?;
            return Ok(Self { transaction, top_level: None });
        };
        match statement.run(transaction.borrow_mut(), &locks.ticket(statement.records())).await {
            Ok(reply) => {
                let (is_top_level, run) = reply.split_once(' ').unwrap_or_default();
                let run = ServerRun::parse(run);
                locks.tie_onces_to(&Commits::possibly_open(&run));
                Ok(Self { transaction, top_level: (is_top_level == "t").then_some((locks, run)) })
            }
            Err(error) => {
                // Behind a pooler, the store may need the transaction's server connection.
                drop(transaction);
                if T::sqlstate(&error).is_some_and(|code| MAY_BE_LOST.contains(&&*code)) {
                    let renewals: Vec<_> =
                        locks.leases().map(|(lease, _)| lose_if_denied(guard, lease)).collect();
                    join_all(renewals).await;
                }
                Err(error)
            }
        }
    }
}

impl<T: SqlTransaction> CheckedTransaction<'_, T> {
    pub(super) async fn commit(self) -> Result<(), T::Error> {
        self.transaction.commit().await?;
        if let Some((locks, run)) = self.top_level {
            locks.tie_onces_to(&Commits::completed(&run));
        }
        Ok(())
    }
}

/// The check also fails for a lease that is still held, if the transaction is older than the lease or is in another
/// database. Only the store knows the difference.
async fn lose_if_denied(guard: &LockGuard, lease: &Lease) {
    let renew = || guard.keeper.manager.store.renew(&lease.key, &lease.owner, lease.options.ttl);
    if let Ok(false) = send_with_retries(renew).await {
        lease.lose(LostReason::NotOwner);
    }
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
