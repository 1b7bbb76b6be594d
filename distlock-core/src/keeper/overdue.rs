//! Sends a release from this library's thread if its runtime gets no answer to it.
//!
//! A release is sent, and sent again, by its runtime, which may stand still: `block_on` has returned, or a task
//! blocks its thread. A lease is kept in memory until its release is answered. So a weak pointer to it tells whether
//! that has happened, and an answer costs no message between threads.

use std::{
    collections::VecDeque,
    panic::AssertUnwindSafe,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use tokio::{sync::mpsc::Receiver, time::sleep};

use super::KeeperState;
use crate::{clock::Moment, lease::Lease, store::retry::send_with_retries};

/// For how long the oldest release of a runtime may be without an answer. While older ones are answered, the runtime
/// works its way through them, however many there are.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);

/// How many are sent at a time. Renewals share the connection.
const AT_ONCE: usize = 64;

/// The leases whose holds have ended, the oldest first.
#[derive(Default)]
pub(super) struct Ended {
    leases: VecDeque<Weak<Lease>>,
    /// How many of them are overdue at the task's next look.
    overdue: usize,
}

impl Ended {
    fn forget_answered(&mut self) {
        while self.leases.front().is_some_and(|lease| lease.strong_count() == 0) {
            self.leases.pop_front();
            self.overdue = 0;
        }
    }

    /// Lets all that have no answer be overdue at the next look, unless the oldest is answered before. Returns whether
    /// there are any.
    fn begin_look(&mut self) -> bool {
        self.leases.retain(|lease| lease.strong_count() > 0);
        self.overdue = self.leases.len();
        self.overdue > 0
    }
}

impl KeeperState {
    /// Watches over the release of a lease. Its owner must not go on holding the key under another lease.
    pub(crate) fn watch_release(&self, lease: &Arc<Lease>) {
        let Some(wake) = self.wake_watcher.as_ref().filter(|_| !self.is_of_parent()) else { return };
        let mut ended = self.ended.lock();
        ended.forget_answered();
        ended.leases.push_back(Arc::downgrade(lease));
        // It wakes the task once in a look at the most: the channel is full while the task sleeps.
        let _ = wake.try_send(());
    }

    /// The task that watches. It ends with the keeper, which has the sender.
    pub(super) async fn release_overdue(keeper: Weak<Self>, mut wake: Receiver<()>) {
        let mut has_work = false;
        while has_work || wake.recv().await.is_some() {
            let Some(keeper) = keeper.upgrade() else { return };
            while let Some(overdue) = keeper.take_overdue() {
                let release = |lease| AssertUnwindSafe(keeper.release_once(lease)).catch_unwind();
                join_all(overdue.iter().filter_map(Weak::upgrade).map(release)).await;
            }
            has_work = keeper.ended.lock().begin_look();
            drop(keeper);
            sleep(ANSWERED_WITHIN).await;
        }
    }

    /// The next leases to release. A runtime that goes on meanwhile does the rest.
    fn take_overdue(&self) -> Option<Vec<Weak<Lease>>> {
        let mut ended = self.ended.lock();
        ended.forget_answered();
        let number = ended.overdue.min(AT_ONCE);
        ended.overdue -= number;
        (number > 0).then(|| ended.leases.drain(..number).collect())
    }

    /// If it fails, the runtime goes on with its own release, and reports what fails.
    async fn release_once(&self, lease: Arc<Lease>) {
        // Before it is sent: the runtime's release may find the key gone.
        lease.released.store(true, Ordering::Release);
        let keep_until = lease.keep_until(Moment::now());
        let release = || self.shared.send_release(&lease.key, &lease.owner, keep_until, None);
        lease.is_release_answered.store(send_with_retries(release).await.is_ok(), Ordering::Release);
    }
}
