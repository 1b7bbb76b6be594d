//! Schedules in which work finishes during an outage that outlasts its lease.

use super::{Fault, Form, MS, Plan};
use crate::chance::Chance;

/// The TTL of all calls, in ms.
const TTL: u64 = 3000;

impl Plan {
    /// Gives every call `once`, and adds an outage that begins while the first functions are running.
    ///
    /// A schedule without faults gets no outage. In every other schedule of the rest, a restart is the only fault.
    pub(super) fn with_late_records(mut self) -> Self {
        let chance = &mut Chance::new(self.seed, 8);
        let is_only_fault = chance.one_in(2);
        let is_quiet = self.is_quiet();
        for call in self.tasks.iter_mut().flat_map(|(_, _, calls)| calls) {
            // The shorter window can elapse during the pause for late records.
            (call.once, call.replays) = (Some(chance.pick(&[8000, 20_000, 20_000])), chance.one_in(2));
            (call.ttl, call.body) = (TTL, vec![chance.between(500, 900)]);
            (call.fair, call.at_least) = (true, 0);
            call.pause_before %= 50;
            call.blocks.take_if(|_| is_only_fault);
            if call.replays {
                (call.form, call.fenced) = (Form::Run, false);
            }
        }
        if is_quiet {
            return self;
        }
        let lasts = chance.between(TTL, 2 * TTL) * MS;
        let outage = if is_only_fault {
            (self.faults, self.stops) = (Vec::new(), Vec::new());
            Fault::Restart { down: lasts, keeps_data: true }
        } else {
            match chance.below(3) {
                0 => Fault::Restart { down: lasts, keeps_data: chance.one_in(2) },
                1 => Fault::ServerStops { lasts },
                _ => Fault::ReadOnly { lasts },
            }
        };
        self.faults.push((chance.between(300, 500) * MS, outage));
        self
    }

    /// Whether the only fault is a restart that keeps the data. Every process notices it, so no finished work may repeat.
    #[must_use]
    pub fn only_restarts(&self) -> bool {
        self.stops.is_empty() && matches!(self.faults[..], [(_, Fault::Restart { keeps_data: true, .. })])
    }
}
