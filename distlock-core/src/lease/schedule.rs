//! When the keeper has something to do for a lease.

use std::time::Duration;

use tokio::time::Instant;

use super::{Alarm, Lease, LeaseState};
use crate::{
    clock::Moment,
    limits::{KEEP_FENCE_EVERY, RENEWALS_PER_TTL},
    seam,
    token::FencingToken,
};

/// By how much of the interval chance may bring a lease's first renewal forward. A lease that is held for
/// less than the rest of the interval is never renewed.
const LARGEST_PART_EARLY: f64 = 0.75;

impl Lease {
    /// When the keeper first has something to do for a lease that was acquired at `sent`.
    ///
    /// Chance brings the first renewal forward. So the renewals of leases that were acquired in one instant
    /// are spread over three quarters of the interval, then and ever after.
    pub(crate) fn first_alarm(&self, sent: Moment) -> Instant {
        self.alarm_after(sent, 1.0 - LARGEST_PART_EARLY * seam::fraction())
    }

    /// When the keeper next has something to do for a lease that was renewed at `sent`.
    pub(crate) fn next_alarm(&self, sent: Moment) -> Instant {
        self.alarm_after(sent, 1.0)
    }

    /// The end of this part of the renewal interval, or the deadline.
    fn alarm_after(&self, sent: Moment, part: f64) -> Instant {
        let state = self.state();
        let deadline = self.deadline_of(&state);
        if !self.renews_in(&state) {
            return deadline;
        }
        deadline.min(sent.at + (state.lasts / RENEWALS_PER_TTL).mul_f64(part))
    }

    /// Whether the keeper has to renew the lease: always, or once.
    pub(crate) fn is_to_be_renewed(&self) -> bool {
        self.renews_in(&self.state())
    }

    fn renews_in(&self, state: &LeaseState) -> bool {
        // `max_hold` and `renew = false` end the last of several leases, and the others with it.
        self.are_all_above_valid()
            // A store may hand a lease over that lasts for less than its ttl. It is renewed once even with
            // `renew = false`.
            && (state.renews || state.lasts < self.ttl)
    }

    fn are_all_above_valid(&self) -> bool {
        self.above.get().is_none_or(|above| above.check().is_ok() && above.are_all_above_valid())
    }

    /// The fencing token whose counter is due to be told to last, if it is. The caller tells the store.
    pub(crate) fn fence_to_keep(&self, now: Instant) -> Option<FencingToken> {
        let fence = self.fence?;
        let mut state = self.state();
        let is_due = now.saturating_duration_since(state.fence_kept) >= KEEP_FENCE_EVERY;
        is_due.then(|| {
            state.fence_kept = now;
            fence
        })
    }

    pub(crate) fn renewal_interval(&self) -> Duration {
        self.ttl / RENEWALS_PER_TTL
    }

    /// Whether a keeper has the lease in its schedule.
    pub(crate) fn has_alarm(&self) -> bool {
        self.state().alarm.is_some()
    }

    /// Puts the place in the keeper's schedule down, and gives back the one before.
    pub(crate) fn set_alarm(&self, alarm: Option<Alarm>) -> Option<Alarm> {
        std::mem::replace(&mut self.state().alarm, alarm)
    }
}
