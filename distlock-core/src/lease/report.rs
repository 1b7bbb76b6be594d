//! What is reported of a lease: its health, its loss, and how its hold has ended.

use std::time::Duration;

use tokio::time::Instant;

use super::{Lease, LeaseState};
use crate::{
    clock::Moment,
    error::{LockError, LostReason},
    events::{Hold, HoldSpan, is_heard},
};

impl Lease {
    /// As [`check`](Self::check), after a poll of the body that has begun at `began`.
    pub(crate) fn check_after_poll(&self, began: Instant) -> Result<(), LockError> {
        let now = Moment::now();
        let mut state = self.state();
        state.longest_pause = state.longest_pause.max(now.at.saturating_duration_since(began));
        let status = self.status_with_plan(&mut state, now);
        drop(state);
        self.lost_or_valid(status)
    }

    /// Notes by how much the keeper woke late.
    pub(crate) fn note_pause(&self, pause: Duration) {
        let mut state = self.state();
        state.longest_pause = state.longest_pause.max(pause);
    }

    /// How near the lease was to being lost.
    pub(crate) fn health(&self, now: Moment) -> LeaseHealth {
        let mut state = self.state();
        self.health_of(&mut state, now)
    }

    fn health_of(&self, state: &mut LeaseState, now: Moment) -> LeaseHealth {
        let is_expired =
            matches!(self.status_of(state, now), Err(LostReason::Expired | LostReason::NotOwner));
        // Not of `max_hold`, nor of a shutdown: a longer ttl would not change when these end the lease.
        let left =
            if is_expired { Duration::ZERO } else { state.valid.saturating_sub(now.since(state.sent)) };
        let margin = state.least_margin.min(left);
        LeaseHealth { margin, longest_pause: state.longest_pause, drift: self.drift }
    }

    /// Takes the loss that has yet to be reported.
    pub(crate) fn take_loss(&self) -> Option<LostReason> {
        self.state().take_loss()
    }

    /// Marks the lease as lost, because its guard has ended. Takes the loss that came before and has yet to
    /// be reported.
    pub(crate) fn close(&self) -> Option<LostReason> {
        let mut state = self.state();
        let loss = state.take_loss();
        drop(state);
        self.lose(LostReason::Expired);
        loss
    }

    /// The span of the hold.
    pub(crate) fn span(&self) -> &HoldSpan {
        &self.span
    }

    /// Notes when and how the hold has ended, if that is to be reported and was not noted before.
    #[inline]
    pub(crate) fn end_hold(&self, now: impl FnOnce() -> Moment) {
        if is_heard() {
            self.note_end(now);
        }
    }

    fn note_end(&self, now: impl FnOnce() -> Moment) {
        let mut state = self.state();
        if state.ended.is_none() {
            let now = now();
            let health = self.health_of(&mut state, now);
            state.ended = Some(Ended { held: now.since(self.granted), health });
        }
    }

    /// Notes what has become of the release, if that is to be reported.
    pub(crate) fn set_ending(&self, ending: Ending) {
        if is_heard() {
            self.state().ending = ending;
        }
    }

    /// How the lease was held, once the hold has ended.
    pub(crate) fn hold(&self) -> Option<Hold> {
        let state = self.state();
        let Ended { held, health } = state.ended?;
        let outcome = match (state.lost, state.ending) {
            (Some(_), _) => "lost",
            (None, Ending::Background) => "released in the background",
            (None, Ending::Confirmed) => "released",
            (None, Ending::Unconfirmed) => "release failed",
            (None, Ending::HandedOver) => "handed over",
        };
        let LeaseHealth { margin, longest_pause, drift } = health;
        Some(Hold { outcome, held, margin, longest_pause, drift })
    }
}

impl LeaseState {
    fn take_loss(&mut self) -> Option<LostReason> {
        let is_reported = std::mem::replace(&mut self.is_loss_reported, true);
        self.lost.filter(|_| !is_reported)
    }
}

/// The end of a hold.
#[derive(Clone, Copy)]
pub(super) struct Ended {
    pub(super) held: Duration,
    pub(super) health: LeaseHealth,
}

/// How a hold ends.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Ending {
    /// By a release whose answer no caller waits for.
    #[default]
    Background,
    /// By a release that the store has confirmed.
    Confirmed,
    /// By a release that the store did not confirm.
    Unconfirmed,
    /// A waiter of this runtime has the lease.
    HandedOver,
}

/// How near a lease was to being lost, as far as this process has measured it anyway: see
/// [`LockGuard::health`](crate::LockGuard::health).
///
/// Leases exclude other holders while pauses are short beside the ttl and clocks run at about the same speed.
/// Here a program sees that fail before two holders overlap.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct LeaseHealth {
    /// The least that was ever left of the lease's validity: when a renewal was confirmed, and now or at the
    /// release. Zero if the lease ran out, or was another owner's. What [`max_hold`] leaves does not count.
    ///
    /// A lease that is renewed in time keeps about two thirds of its ttl. Close to zero, raise the ttl.
    ///
    /// [`max_hold`]: crate::LockRequest::max_hold
    pub margin: Duration,
    /// The longest pause that was seen: a poll of a body that blocked its thread, or the keeper's task that
    /// woke late because the runtime or the process stood still. A timer is late by a millisecond as a rule.
    ///
    /// Polls of a body that finishes even if its lease is lost are not measured.
    pub longest_pause: Duration,
    /// By how much more time has passed on the server's clock than on this host's, between two fenced grants
    /// of this manager that are up to a minute apart, as a share of that time; negative if less time has
    /// passed. Only what the round trips cannot explain counts, so that it is zero as a rule.
    ///
    /// A lease allows for a hundredth of its ttl and 2 ms, so 0.01 is too much. A step of the server's clock
    /// shows as a large value. `None` without [`fenced`](crate::LockRequest::fenced), for the first such
    /// grant, and where the store's fencing tokens are not its server's clock, as on a quorum.
    pub drift: Option<f64>,
}
