//! Runs the check in the application's transaction, and commits the transaction if it has passed.

use std::{borrow::BorrowMut, collections::HashSet, fmt::Write, sync::Arc};

use futures_util::future::join_all;
use uuid::Uuid;

use super::{
    SqlTransaction,
    checked_locks::CheckedLocks,
    record::Record,
    ticket::{ANOTHER_STORE, AfterCheck, MaySkip},
};
use crate::{
    engine::lease::{Commits, Lease},
    guard::LockGuard,
    store::{
        postgres::{CHECK_QUERY, DONE_QUERY},
        server_run::ServerRun,
    },
    types::error::{LostReason, StoreError},
};

/// The SQLSTATEs with which a check reports a lost lock. Above READ COMMITTED, a lease that was deleted after the
/// snapshot causes a serialization failure.
const MAY_BE_LOST: [&str; 2] = ["DL001", "40001"];

/// The SQL function that checks the locks.
#[derive(Clone, Copy)]
pub(super) enum Statement<'a> {
    /// `distlock.check`
    Check(AfterCheck),
    /// `distlock.done`, which also stores the records, with this JSON as their result.
    Done { records: &'a [Record], json: Option<&'a str> },
}

impl<'a> Statement<'a> {
    fn records(self) -> &'a [Record] {
        match self {
            Self::Check(_) => &[],
            Self::Done { records, .. } => records,
        }
    }

    fn after(self) -> AfterCheck {
        match self {
            Self::Check(after) => after,
            Self::Done { .. } => AfterCheck::Commits,
        }
    }

    async fn run<T: SqlTransaction>(self, transaction: &mut T, ticket: &str) -> Result<String, T::Error> {
        match self {
            Self::Check(_) => transaction.query_text(CHECK_QUERY, &[Some(ticket)]).await,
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
        match run_check(&locks, transaction.borrow_mut(), statement).await {
            Ok(CheckReply { is_top_level, run, .. }) => {
                locks.tie_onces_to(&Commits::possibly_open(&run));
                Ok(Self { transaction, top_level: is_top_level.then_some((locks, run)) })
            }
            Err(error) => {
                // Behind a pooler, the store may need the transaction's server connection.
                drop(transaction);
                if T::sqlstate(&error).is_some_and(|code| MAY_BE_LOST.contains(&&*code)) {
                    let lookups: Vec<_> = locks.leases().map(|(lease, _)| lose_if_gone(lease)).collect();
                    join_all(lookups).await;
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

/// Runs the statement, and aborts the transaction if the check has skipped a lease that may be lost.
async fn run_check<T: SqlTransaction>(
    locks: &CheckedLocks<'_>,
    transaction: &mut T,
    statement: Statement<'_>,
) -> Result<CheckReply, T::Error> {
    let after = statement.after();
    let ticket = locks.ticket(statement.records(), MaySkip::AllEnclosing, after);
    let reply = CheckReply::parse(&statement.run(transaction, &ticket).await?);
    let skipped = locks.leases().map(|(lease, _)| lease).filter(|lease| reply.has_skipped(lease));
    let lookups: Vec<_> = skipped.map(|lease| exists_on(lease, &reply.run)).collect();
    if join_all(lookups).await.contains(&false) {
        // The snapshot still cannot see the lease, so this fails. Only an error from the server aborts the transaction,
        // which a caller of `check` could otherwise commit.
        Statement::Check(after).run(transaction, &locks.ticket(&[], MaySkip::Nothing, after)).await?;
    }
    Ok(reply)
}

/// Returns whether the store confirms that the lease still exists on the server that runs the transaction. After a
/// failover, the manager can still be connected to the old primary, whose leases do not count.
async fn exists_on(lease: &Lease, transaction_run: &ServerRun) -> bool {
    matches!(find(lease).await, Ok(Some(run)) if run.has_same_start(transaction_run))
}

/// The check also fails for a lease that is still held, if the transaction is older than the lease or is in another
/// database. Only the store knows the difference.
async fn lose_if_gone(lease: &Lease) {
    if let Ok(None) = find(lease).await {
        lease.lose(LostReason::NotOwner);
    }
}

/// Returns the run of the manager's server if that server has the lease.
async fn find(lease: &Lease) -> Result<Option<ServerRun>, StoreError> {
    let Some(state) = &lease.ticket else { return Ok(None) };
    Arc::clone(&state.grant.database).find_lease(&lease.key, &lease.owner, state.grant.id).await
}

/// The reply to [`CHECK_QUERY`] or [`DONE_QUERY`].
struct CheckReply {
    /// False if the transaction may be a savepoint.
    is_top_level: bool,
    skipped_grants: HashSet<Uuid>,
    run: ServerRun,
}

impl CheckReply {
    fn parse(reply: &str) -> Self {
        let mut words = reply.splitn(3, ' ');
        let mut next = || words.next().unwrap_or_default();
        Self {
            is_top_level: next() == "t",
            skipped_grants: next().split(',').filter_map(|grant| grant.parse().ok()).collect(),
            run: ServerRun::parse(next()),
        }
    }

    fn has_skipped(&self, lease: &Lease) -> bool {
        lease.ticket.as_ref().is_some_and(|state| self.skipped_grants.contains(&state.grant.id))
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
