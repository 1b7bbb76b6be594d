//! Keeps a dropped guard from making a later call of its manager busy.
//!
//! `Drop` leaves the release to a keeper, so the next acquire request can overtake it. A call with `wait` then waits as it
//! would for any holder. A call without `wait` checks for such a release *before* its attempt, because the release may
//! be confirmed by the time that the busy reply arrives. If the key is busy, the call waits for the release, and makes a
//! second attempt.
//!
//! Waiting before the first attempt would be simpler, but would delay every error during an outage.

use std::{future::pending, panic::AssertUnwindSafe, time::Duration};

use futures_util::FutureExt;
use tokio::time::{Instant, sleep, sleep_until};

use super::Call;
use crate::{
    engine::lease::AwaitedRelease,
    guard::LockGuard,
    types::{clock::Moment, error::LockError, key::Key, options::Wait},
};

/// How long after its start a call stops waiting for releases. All keys of a call share this limit.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long after its start a call sends a release itself, and how long it pauses after a failure. The keeper is normally
/// much faster, but its runtime may be idle, and the release may be in a long backlog or in its backoff.
const TAKEOVER_DELAY: Duration = Duration::from_millis(100);

impl Call<'_> {
    /// Whether this call has no `wait`, and an attempt for `key` could overtake a release of its own manager.
    pub(crate) fn may_overtake_release(&self, key: &Key) -> bool {
        self.options.wait == Wait::No && self.keeper.manager.deferred_releases.contains(key)
    }

    /// Acquires the key without `wait`. If the key is busy, waits for its deferred releases and retries once.
    ///
    /// # Cancel safety
    /// See [`Call`]. The releases remain the keepers' responsibility throughout.
    pub(crate) async fn acquire_after_releases(&mut self) -> Result<LockGuard, LockError> {
        match self.acquire_without_wait().await {
            Err(LockError::Busy { .. }) => {}
            result => return result,
        }
        self.wait_for_releases(self.key).await;
        // The lease is timed from here.
        self.reached_key = Moment::now();
        self.acquire_without_wait().await
    }

    async fn acquire_without_wait(&mut self) -> Result<LockGuard, LockError> {
        if self.options.once.is_some() {
            self.acquire_unless_done().await
        } else {
            self.acquire(Wait::No).await
        }
    }

    /// Waits until the key's deferred releases have ended, the time limit has passed, or the manager rejects the call.
    /// A retry is worthwhile even after the time limit, because a semaphore only needs one of the releases.
    pub(super) async fn wait_for_releases(&self, key: &Key) {
        // Steady traffic could add the releases of later leases forever.
        let granted_by = Instant::now();
        let all_ended = async {
            while let Some(release) = self.keeper.manager.deferred_releases.find(key, granted_by) {
                tokio::select! {
                    biased;
                    () = release.ended.cancelled() => {}
                    () = self.take_over(&release) => {}
                }
            }
        };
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
            () = all_ended => {}
        }
    }

    /// Sends a release that the keeper has not finished in time. Pauses after a failure, which the keeper reports.
    async fn take_over(&self, release: &AwaitedRelease) {
        sleep_until(self.began + TAKEOVER_DELAY).await;
        let _sender = release.sender.lock().await;
        let sent = AssertUnwindSafe(self.keeper.manager.take_over_release(&release.lease)).catch_unwind();
        // A request after a shutdown would open a connection that nothing closes.
        if self.admit().is_ok() && matches!(sent.await, Ok(Ok(()))) {
            self.keeper.wait_queues.notify_released(&release.lease.key);
        } else {
            sleep(TAKEOVER_DELAY).await;
        }
    }
}
