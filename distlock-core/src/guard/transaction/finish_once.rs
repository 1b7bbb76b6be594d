//! Finishes a `once` whose work is in the database that holds the locks.
//!
//! Such work can be rolled back, or lost in a crash or a failover, while its lease survives. A record from the library
//! would then hide the loss from every retry. So the library only creates a record if it has no reason for doubt.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    engine::lease::{Commits, Lease, Progress, TicketState},
    guard::{LockGuard, combined_release::CombinedRelease},
    store::{
        Store,
        grant::{Created, RecordState},
        retry::send_with_retries,
    },
    telemetry::events,
    types::error::{LockError, StoreError, StoreErrorKind},
};

impl LockGuard {
    /// Stores the record of committed work, unless the server may have lost one of its `commits`.
    pub(in crate::guard) async fn record_unless_lost(
        &self,
        state: &TicketState,
        commits: &Commits,
        window: Duration,
        result: &str,
    ) -> Result<(), LockError> {
        let lease @ Lease { key, owner, options, .. } = &*self.lease;
        lease.check()?;
        let send = |_: &dyn Store| {
            Arc::clone(&state.grant.database).create_record(
                key,
                owner,
                options.ttl,
                window,
                result,
                &commits.not_lost(),
            )
        };
        let created = self.retry_until(Some(Instant::now() + options.ttl), send).await;
        match created.map_err(|error| error.for_key(key.name()))? {
            Created::Yes | Created::InTransaction => Ok(()),
            Created::BeforeCommit => {
                events::recorded_before_commit(key);
                Ok(())
            }
            Created::NotOwner => self.find_own_record(false).await,
            Created::Restarted => {
                let detail = "the server has restarted or changed since the work was committed, so the commit may be \
                              lost; use `commit_done` to store the record together with the work";
                Err(StoreError::new(StoreErrorKind::Refused, detail).for_key(key.name()))
            }
        }
    }

    /// Verifies the record that the user's transaction was to commit, and updates it if the function has returned
    /// another `result` than it has committed.
    ///
    /// The transaction has already decided the outcome, so nothing here fails the call, and nothing waits for a server
    /// that is down.
    pub(in crate::guard) async fn verify_record(
        &self,
        state: &TicketState,
        progress: &Progress,
        result: &str,
    ) {
        let lease @ Lease { key, owner, .. } = &*self.lease;
        // Without `replay`, the result is empty and there is nothing to compare.
        let correction = Some(result).filter(|result| !result.is_empty()).filter(|&result| match progress {
            Progress::Unseen => true,
            // The function has not seen its commit succeed, so it may have returned a fallback value.
            Progress::InDoubt => false,
            Progress::Committed { payload } => payload.as_deref() != Some(result),
        });
        let release = CombinedRelease::begin(self, lease.check().is_ok());
        let send = || {
            let database = Arc::clone(&state.grant.database);
            release.watch(database.correct_record(key, owner, correction, release.is_allowed))
        };
        let corrected = match send_with_retries(send).await {
            Ok(corrected) => corrected,
            Err(error) => return events::record_not_verified(key, &error),
        };
        if corrected.is_released || release.may_have_happened() {
            self.on_released_by_completion();
        }
        match corrected.record {
            RecordState::Committed => {
                if corrected.replaced.is_some_and(|committed| !is_same_result(&committed, result)) {
                    events::result_differs_from_commit(key);
                }
            }
            // This is `commit_done` on a savepoint, which leaves the work and its record to the caller.
            RecordState::InTransaction if matches!(progress, Progress::Committed { .. }) => {}
            RecordState::InTransaction | RecordState::Missing => events::success_without_record(key),
        }
    }
}

/// Compares two payloads by their values, because the user's JSON may be formatted differently from serde's.
#[cfg(feature = "replay")]
fn is_same_result(one: &str, other: &str) -> bool {
    let value = |payload: &str| serde_json::from_str::<serde_json::Value>(payload.split_once('\n')?.1).ok();
    value(one) == value(other)
}

#[cfg(not(feature = "replay"))]
fn is_same_result(one: &str, other: &str) -> bool {
    one == other
}
