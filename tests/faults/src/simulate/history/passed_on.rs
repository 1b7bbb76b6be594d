//! Leases that a holder passed on to a waiter with `fair = false`, together with the owner token.
//!
//! The former holder must leave that token alone. If it releases the token, the server no longer has a lease that
//! the new holder considers valid, which [`History::observed`] reports. If it keeps renewing the token, a renewal
//! arrives after the last holder has finished, which is checked here.

use super::{CallRecord, History};

/// The longest that a renewal takes to the server in a schedule without faults, in us. It may have to connect first.
const RENEWAL_TRAVELS: u64 = 200_000;

impl History {
    /// Returns how many calls were granted the owner token of an earlier call.
    #[must_use]
    pub fn leases_passed_on(&self) -> u64 {
        let inherits = |call: &&CallRecord| {
            let Some(granted) = call.granted.as_ref().filter(|granted| !granted.value.is_empty()) else {
                return false;
            };
            let first = self.holders_of(&granted.value).filter_map(|holder| holder.granted.as_ref());
            first.map(|first| first.when.number).min() < Some(granted.when.number)
        };
        self.calls.iter().filter(|call| !call.plan.fair).filter(inherits).count() as u64
    }

    /// Without faults, a token that was passed on is only renewed while one of its holders runs.
    pub fn check_renewal(&mut self, words: &[Vec<u8>]) {
        // No other script has one key, an owner and a number.
        let [_eval, _script, keys, _lock, owner, ttl] = words else { return };
        if !self.plan.is_quiet() || keys != b"1" || !ttl.iter().all(u8::is_ascii_digit) {
            return;
        }
        let now = self.now();
        let has_finished =
            |call: &CallRecord| call.ended.is_some_and(|ended| ended.at + RENEWAL_TRAVELS < now);
        if self.holders_of(owner).count() > 1 && self.holders_of(owner).all(has_finished) {
            self.violated("a token that was passed on is renewed after its last holder has finished");
        }
    }

    pub(super) fn holders_of(&self, owner: &[u8]) -> impl Iterator<Item = &CallRecord> {
        self.calls
            .iter()
            .filter(move |call| call.granted.as_ref().is_some_and(|granted| granted.value == owner))
    }
}
