//! When a lease is renewed, and what a renewal changes.

use std::{mem::replace, sync::atomic::Ordering::Relaxed};

use tokio::time::Instant;

use super::{Alarm, Lease, State, validity};
use crate::types::{
    clock::Moment,
    error::StoreError,
    limits::{KEEP_FENCE_EVERY, RENEWALS_PER_TTL},
    token::FencingToken,
};

impl Lease {
    /// Extends the lease after a confirmed renewal that was sent at `sent`. A lost lease stays lost.
    pub(crate) fn confirm(&self, sent: Moment, now: Moment) {
        let (mut state, ttl) = (self.state.lock(), self.options.ttl);
        // Replies can arrive out of order.
        if self.status_of(&mut state, now).is_ok() && sent.at >= state.sent.at {
            state.health.margin = state.health.margin.min(state.left(now));
            state.sent = sent;
            state.lasts = ttl;
            state.valid_until = sent.at + validity(ttl);
            state.renewal_error = None;
        }
    }

    /// Returns when the keeper must next handle this lease: after the fraction `part` of the renewal interval
    /// since `sent`, or at the deadline if that is earlier or no renewal is needed.
    pub(crate) fn next_alarm(&self, sent: Instant, part: f64) -> Instant {
        let deadline = self.deadline();
        if !self.needs_renewal() {
            return deadline;
        }
        deadline.min(sent + (self.state.lock().lasts / RENEWALS_PER_TTL).mul_f64(part))
    }

    /// Stops the keeper's renewals, so that the lease expires unless its guard renews it.
    pub(crate) fn stop_renewing(&self) {
        // The flag guards no other memory, and one more renewal is harmless.
        self.is_renewal_stopped.store(true, Relaxed);
    }

    /// Whether the keeper has to renew the lease.
    pub(crate) fn needs_renewal(&self) -> bool {
        // With several keys, `max_hold` and `renew = false` apply to the last lease. The others expire after
        // it.
        self.last_of_set().is_none_or(|last| last.check().is_ok())
            && !self.is_renewal_stopped.load(Relaxed)
            // A handed-over lease may be shorter than the TTL. It is renewed once, even with `renew = false`.
            && (self.options.renew || self.state.lock().lasts < self.options.ttl)
    }

    /// Returns the fencing token if its counter's expiry is due for a refresh. The caller must then send the
    /// refresh.
    pub(crate) fn fence_to_refresh(&self, now: Instant) -> Option<FencingToken> {
        let fence = self.fence?;
        let mut state = self.state.lock();
        let is_due = now.saturating_duration_since(state.fence_refreshed_at) >= KEEP_FENCE_EVERY;
        is_due.then(|| {
            state.fence_refreshed_at = now;
            fence
        })
    }

    /// Whether a whole renewal interval has passed without a confirmed renewal.
    pub(crate) fn is_renewal_overdue(&self, now: Instant) -> bool {
        let State { sent, lasts, .. } = *self.state.lock();
        now >= sent.at + lasts / RENEWALS_PER_TTL && self.needs_renewal()
    }

    pub(crate) fn record_renewal_error(&self, error: StoreError) {
        self.state.lock().renewal_error = Some(Box::new(error));
    }

    /// Returns why the latest renewal failed, if it did.
    pub(crate) fn renewal_error(&self) -> Option<Box<StoreError>> {
        self.state.lock().renewal_error.clone()
    }

    /// Returns the lease's position in the keeper's schedule, if it has one.
    pub(crate) fn alarm(&self) -> Option<Alarm> {
        self.state.lock().alarm
    }

    /// Whether a keeper has the lease in its schedule.
    pub(crate) fn has_alarm(&self) -> bool {
        self.alarm().is_some()
    }

    /// Sets the lease's position in the keeper's schedule, and returns the previous one.
    pub(crate) fn set_alarm(&self, alarm: Option<Alarm>) -> Option<Alarm> {
        replace(&mut self.state.lock().alarm, alarm)
    }
}
