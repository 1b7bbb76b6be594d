//! The lock delays of a schedule's calls.

use super::{Asks, Call, Form, Plan};
use crate::chance::Chance;

/// The documented default of `lock_delay`, in ms.
const DEFAULT_LOCK_DELAY: u64 = 4000;

impl Call {
    /// Returns the call's `lock_delay` or its default, in ms.
    #[must_use]
    pub fn effective_lock_delay(&self) -> u64 {
        let has_default = self.permits == 1 && !self.shared && self.asks != Asks::ToLead;
        self.lock_delay.unwrap_or(if has_default { DEFAULT_LOCK_DELAY } else { 0 })
    }
}

impl Plan {
    /// The same schedule, in which calls have the default, a zero or a short `lock_delay`. Call this after
    /// [`with`](Self::with).
    ///
    /// One schedule in three is unchanged, because a delay of 4 s moves most of the later calls past the faults.
    #[must_use]
    pub fn with_lock_delays(mut self) -> Self {
        let chance = &mut Chance::new(self.seed, 7);
        if chance.one_in(3) {
            return self;
        }
        let drops = chance.pick(&[3, 10]);
        for call in self.tasks.iter_mut().flat_map(|(_, _, calls)| calls) {
            let short = chance.between(1, 1000);
            call.lock_delay = match chance.below(4) {
                0 => Some(0),
                1 if !call.shared => Some(short),
                // The attribute's argument cannot select the default.
                _ if call.replays => Some(DEFAULT_LOCK_DELAY),
                _ => None,
            };
            let runs_on_guard = call.form == Form::Run && call.asks != Asks::ToLead && !call.replays;
            let during_body = chance.between(0, call.body.iter().sum());
            call.run_dropped_after = (chance.one_in(drops) && runs_on_guard).then_some(during_body);
        }
        self
    }
}
