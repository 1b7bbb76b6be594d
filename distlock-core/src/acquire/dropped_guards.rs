//! Keeps a dropped guard from making a later call of its manager busy.
//!
//! `Drop` leaves the release to a keeper, so the next acquire request can overtake it. A call with `wait` then waits as it
//! would for any holder. A call without `wait` checks for such a release *before* its attempt, because the release may
//! be confirmed by the time that the busy reply arrives. If the key is busy, the call waits for the release, and makes a
//! second attempt.
//!
//! Waiting before the first attempt would be simpler, but would delay every error during an outage.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures_util::FutureExt;
use tokio::time::{sleep, sleep_until, timeout_at};

use super::Call;
use crate::{
    engine::lease::AwaitedRelease,
    guard::LockGuard,
    types::{clock::Moment, error::LockError, options::Wait},
};

/// How long after its start a call stops waiting for releases. All keys of a call share this limit.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long after its start a call sends a release itself, and how long it pauses after a failure. The keeper is normally
/// much faster, but its runtime may be idle, and the release may be in a long backlog or in its backoff.
const TAKEOVER_DELAY: Duration = Duration::from_millis(100);

impl Call<'_> {
    /// Whether this call has no `wait`, and an attempt could overtake a release of its own manager.
    pub(crate) fn may_overtake_release(&self) -> bool {
        self.options.wait == Wait::No && self.keeper.manager.deferred_releases.contains(self.key)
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
        // Retry even after a timeout, because a semaphore only needs one of the releases.
        let _ = timeout_at(self.began + RELEASE_TIMEOUT, self.wait_for_releases()).await;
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

    /// Waits for the releases of the leases that are older than this call. Steady traffic could add later ones forever.
    async fn wait_for_releases(&self) {
        let releases = &self.keeper.manager.deferred_releases;
        while let Some(release) = releases.find(self.key, self.began) {
            tokio::select! {
                biased;
                () = release.ended.cancelled() => {}
                () = self.take_over(&release) => {}
            }
            if self.admit().is_err() {
                return;
            }
        }
    }

    /// Sends a release that the keeper has not finished in time. Pauses after a failure, which the keeper reports.
    async fn take_over(&self, release: &AwaitedRelease) {
        sleep_until(self.began + TAKEOVER_DELAY).await;
        let _sender = release.sender.lock().await;
        // A request after a shutdown would open a connection that nothing closes.
        if self.admit().is_err() {
            return;
        }
        let sent = AssertUnwindSafe(self.keeper.manager.take_over_release(&release.lease)).catch_unwind();
        if let Ok(Ok(())) = sent.await {
            self.keeper.wait_queues.notify_released(self.key);
        } else {
            sleep(TAKEOVER_DELAY).await;
        }
    }
}
