//! The lock delay: how long the key of a cancelled function must stay locked, and how long it may.
//!
//! Both times come from the plan and the history. They differ where the history cannot tell whether the call had to wait,
//! or which renewals it has seen confirmed.

use super::{CallId, CallRecord, History, ms, waiting::ROUND_TRIPS_TO_START};
use crate::simulate::{
    plan::{Asks, KEYS, Wait},
    server::data::Data,
};

/// A call that waited for longer than it ran has a delay of at most this multiple of its running time.
const WAITER_FACTOR: u64 = 4;

/// The server counts whole milliseconds. In us.
const ROUNDING: u64 = 1000;

/// The end of a cancelled function's lock delay, in us.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delay {
    pub(super) earliest_end: u64,
    pub(super) latest_end: u64,
}

/// Returns whether this is the owner that keeps a key locked after its holder has released it.
fn is_placeholder(owner: &[u8]) -> bool {
    let token = owner.split(|byte| *byte == b' ').next().unwrap_or_default();
    token.ends_with(b"00000000") && !super::readers::is_stand_in(owner)
}

impl History {
    /// Records that the call's function was dropped at an await. `on_server` is its lock there, with the lock's expiry.
    pub fn cancelled(&mut self, id: CallId, on_server: Option<(Vec<u8>, u64)>) {
        let (now, call) = (self.now(), &self.calls[id]);
        let Some(granted) = &call.granted else { return };
        let configured = call.plan.effective_lock_delay() * 1000;
        let (waited, ran) = (granted.when.at - call.started.at, now - granted.when.at);

        let may_be_limited = call.plan.wait != Wait::None && waited > ran;
        let shortest = if may_be_limited { configured.min(WAITER_FACTOR * ran) } else { configured };
        let earliest_end = (now + shortest).min(call.leased_until);

        let longest = self.certain_limit(call, waited, ran).map_or(configured, |limit| limit.min(configured));
        let lease_end = match on_server {
            _ if self.is_excused(id) => now + call.plan.ttl * 1000,
            Some((owner, expiry)) if owner == granted.value => expiry,
            _ => now,
        };
        let latest_end = (now + longest).min(lease_end);

        self.note(format_args!(
            "call {id} is cancelled, and its lock delay ends between {:.3} and {:.3} ms",
            ms(earliest_end),
            ms(latest_end)
        ));
        self.calls[id].delay = (latest_end > now).then_some(Delay { earliest_end, latest_end });
    }

    /// Returns the limit of a call that has certainly waited for longer than it ran.
    ///
    /// A slow reply to the first request is not a wait, and after a severe fault the history cannot tell the two apart.
    fn certain_limit(&self, call: &CallRecord, waited: u64, ran: u64) -> Option<u64> {
        // These calls send more requests between a key's grant and the start of their function.
        let starts_late = call.plan.once.is_some() || call.plan.asks == Asks::AllKeys;
        let head_start = if starts_late { self.in_flight() } else { 0 };
        let (waited, held) = (waited.saturating_sub(head_start), ran + head_start);
        // Any fault can start a pause for late records, which is not a wait either.
        let is_undelayed = if call.plan.once.is_some() { self.plan.is_quiet() } else { self.plan.is_mild() };
        let has_waited =
            is_undelayed && call.plan.wait != Wait::None && waited > ROUND_TRIPS_TO_START * self.round_trip();
        (has_waited && waited > held).then_some(WAITER_FACTOR * held)
    }

    /// Checks that the call which is granted its key now does not start during another call's lock delay.
    pub(super) fn check_delay_has_ended(&mut self, id: CallId) {
        let (now, key) = (self.now(), self.calls[id].plan.key);
        let is_cut_short = |other: &CallId| {
            let CallRecord { plan, delay: Some(delay), ended: Some(ended), .. } = &self.calls[*other] else {
                return false;
            };
            // The server measures the delay by its own clock.
            let drift = self.plan.largest_drift(delay.earliest_end.saturating_sub(ended.at));
            plan.key == key && now + drift + ROUNDING < delay.earliest_end && !self.is_excused(*other)
        };
        if let Some(other) = (0..self.calls.len()).find(is_cut_short) {
            self.violated(format!("call {id} is granted key {key} during the lock delay of call {other}"));
        }
    }

    /// Checks for how long a release keeps the key, if a release has just replaced the key's holder with a placeholder.
    ///
    /// This holds with any fault, because a release that arrives late starts its period late, but does not lengthen it.
    pub(super) fn check_kept_time(&mut self, key: usize, data: &Data) {
        let watch = &self.keys[key];
        let (Some(former), Some((owner, expiry))) =
            (&watch.holder, data.lease_of(watch.lock.as_bytes(), key / KEYS))
        else {
            return;
        };
        // A placeholder starts like the token that it replaces.
        if !is_placeholder(&owner) || owner.get(..18) != former.get(..18) {
            return;
        }
        // A shutdown also releases guards that are still in use, so their period can start before they end.
        let allowance = |call: &CallRecord| {
            let ended_at = call.ended?.at;
            let released_at = self.given_up.get(&call.process).map_or(ended_at, |at| ended_at.min(*at));
            Some(self.kept_until(call)? - released_at)
        };
        let allowances: Option<Vec<_>> = self.holders_of(former).map(allowance).collect();
        let Some(allowed) = allowances.into_iter().flatten().max() else { return };
        let kept = expiry.saturating_sub(data.now);
        if kept > allowed + ROUNDING {
            let (kept, allowed) = (ms(kept), ms(allowed));
            self.violated(format!("a release keeps key {key} for {kept:.3} ms, and may for {allowed:.3} ms"));
        }
    }

    /// Returns how many calls have had a lock delay.
    #[must_use]
    pub fn lock_delays(&self) -> u64 {
        self.calls.iter().filter(|call| call.delay.is_some()).count() as u64
    }

    /// Returns the longest time for which a lock delay may have kept a key, in us.
    #[must_use]
    pub fn longest_lock_delay(&self) -> u64 {
        let length = |call: &CallRecord| Some(call.delay?.latest_end.saturating_sub(call.ended?.at));
        self.calls.iter().filter_map(length).max().unwrap_or(0)
    }
}
