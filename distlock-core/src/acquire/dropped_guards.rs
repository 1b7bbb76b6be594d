//! Keeps a dropped guard from making a later call of its manager busy.
//!
//! `Drop` leaves the release to a keeper, so the next acquire request can overtake it. A call with `wait` then waits as it
//! would for any holder. A call without `wait` first waits for the releases that were deferred before it began, and then
//! makes its only attempt.
//!
//! Trying first and retrying after `Busy` would save the wait whenever a permit is free. But a busy semaphore always has
//! a release in flight, so every refused call would make two attempts, just when the key is overloaded. The first attempt
//! could also take the permit that another task has waited for.

use std::{future::pending, ops::ControlFlow, panic::AssertUnwindSafe, time::Duration};

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::time::sleep_until;

use super::Call;
use crate::{
    engine::lease::{AwaitedRelease, EarlierReleases},
    types::{key::Key, options::Wait},
};

/// How long after its start a call stops waiting for releases. All keys of a call share this limit.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long after its start a call sends a release itself. The keeper is normally much faster, but its runtime may be
/// idle, and the release may be in a long backlog or in its backoff.
const TAKEOVER_DELAY: Duration = Duration::from_millis(100);

impl<'a> Call<'a> {
    /// Returns the releases that this call must wait for before it requests `key`, if there are any. Call this before the
    /// first await, so that guards that are dropped later do not count.
    pub(crate) fn earlier_releases(&self, key: &'a Key) -> Option<EarlierReleases<'a>> {
        if self.options.wait != Wait::No {
            return None;
        }
        self.keeper.manager.deferred_releases.earlier_releases(key)
    }

    /// Waits until the releases have ended, a takeover has failed, the time limit has passed, or the manager rejects the
    /// call. The attempt follows in each case: it may still find a free permit, and otherwise returns the right error.
    ///
    /// # Cancel safety
    /// The releases remain the keepers' responsibility throughout.
    pub(crate) async fn wait_for_releases(&self, releases: Vec<EarlierReleases<'_>>) {
        let mut keys: FuturesUnordered<_> = releases.iter().map(|of_key| self.wait_for_key(of_key)).collect();
        let ended_or_failed = async { while let Some(ControlFlow::Continue(())) = keys.next().await {} };
        let rejected = async {
            self.keeper.draining.cancelled().await;
            if self.admit().is_ok() {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = rejected => {}
            () = sleep_until(self.began + RELEASE_TIMEOUT) => {}
            () = ended_or_failed => {}
        }
    }

    /// Waits for one key's releases, one at a time. Returns `Break` if the call should stop waiting for all of its keys.
    async fn wait_for_key(&self, releases: &EarlierReleases<'_>) -> ControlFlow<()> {
        while let Some(release) = releases.first_unconfirmed() {
            tokio::select! {
                biased;
                () = release.ended.cancelled() => {}
                () = release.takeover_failed.notified() => return ControlFlow::Break(()),
                outcome = self.take_over(&release) => outcome?,
            }
        }
        ControlFlow::Continue(())
    }

    /// Sends a release that the keeper has not finished in time. Returns `Break` unless the store confirms it. Reporting
    /// a failure is left to the keeper.
    async fn take_over(&self, release: &AwaitedRelease) -> ControlFlow<()> {
        // For an expired lease, the delay does not restart with each call. If no keeper is running, callers with a
        // shorter timeout would otherwise never get to their attempt.
        sleep_until(self.began.min(release.lease.deadline()) + TAKEOVER_DELAY).await;
        let _sender = release.sender.lock().await;
        // A request after a shutdown would open a connection that nothing closes.
        if self.admit().is_err() {
            return ControlFlow::Break(());
        }
        let sent = AssertUnwindSafe(self.keeper.manager.take_over_release(&release.lease)).catch_unwind();
        if let Ok(Ok(())) = sent.await {
            self.keeper.wait_queues.notify_released(&release.lease.key);
            ControlFlow::Continue(())
        } else {
            release.takeover_failed.notify_waiters();
            ControlFlow::Break(())
        }
    }
}
