//! Calls with `once` and `replay`, in the form that their judge needs.

use super::{CallId, CallRecord, History};
use crate::{
    judge::{
        Forgotten,
        once::{Run, Skip, judge},
    },
    simulate::{
        plan::KEYS,
        server::{Handled, resp::Reply},
    },
};

/// The server expires keys in whole milliseconds. In us.
const EXPIRY_TOLERANCE: u64 = 1000;

/// Returns whether the command has stored a late record. No other script in a schedule has a record as its first key.
pub(super) fn is_late_record(Handled { words, reply, .. }: &Handled) -> bool {
    words[0].starts_with(b"EVAL")
        && words.get(3).is_some_and(|key| key.windows(2).any(|pair| pair == b"\x1fd"))
        && *reply == Reply::Int(1)
}

impl History {
    /// Records that the call's function has succeeded.
    pub fn succeeded(&mut self, id: CallId) {
        self.calls[id].succeeded = Some(self.stamp());
    }

    /// Checks that a call with `once` does not get its key while finished work has a valid lease. That lease is only
    /// released after the record is stored, even if its call has been dropped.
    ///
    /// After a restart that is the only fault, the late record goes first, so the lease only had to last until the success.
    pub(super) fn check_finished_work_keeps_its_key(&mut self, id: CallId) {
        let (now, call) = (self.now(), &self.calls[id]);
        let keeps_key = |(other, first): (CallId, &CallRecord)| {
            let (Some(succeeded), Some(window)) = (first.succeeded, first.plan.once) else { return false };
            let needed_until = if self.plan.only_restarts() { succeeded.at } else { now };
            first.plan.key == call.plan.key
                && needed_until < first.valid_until
                && now + EXPIRY_TOLERANCE < succeeded.at + window * 1000
                && !first.is_lost
                && !self.is_excused(other)
        };
        if call.plan.once.is_some()
            && self.plan.clocks_agree()
            && let Some(other) = self.calls.iter().enumerate().position(keeps_key)
        {
            self.violated(format!(
                "call {id} repeats the work of call {other}, which has finished with a valid lease"
            ));
        }
    }

    /// Records that the call failed with `LockError::AlreadyDone`.
    pub fn already_done(&mut self, id: CallId) {
        let call = &self.calls[id];
        let stores_no_result = |other: &CallRecord| {
            other.plan.key == call.plan.key
                && other.plan.once.is_some()
                && !other.plan.replays
                && other.succeeded.is_some()
        };
        if call.plan.replays && !self.calls.iter().any(stores_no_result) {
            self.violated(format!("call {id} gets no result, although every completed call stored one"));
        }
        self.skipped(id, None);
    }

    /// Records that a call with `replay` returned the result of the call `source`.
    pub fn got_result(&mut self, id: CallId, source: CallId) {
        if source == id {
            // The attribute does not report whether the record was stored. Without faults it must have been.
            if self.plan.is_quiet() {
                self.done(id);
            }
            return;
        }
        if self.calls[id].granted.is_some() {
            self.violated(format!("call {id} ran, and returns the result of call {source}"));
        }
        let expired = self.calls.get(source).and_then(|run| Some(run.done?.at + run.plan.once? * 1000));
        if expired.is_some_and(|expired| expired + EXPIRY_TOLERANCE < self.calls[id].started.at) {
            self.violated(format!("call {id} gets the result of call {source} after its window"));
        }
        self.skipped(id, Some(source as u64));
    }

    fn skipped(&mut self, id: CallId, replayed: Option<u64>) {
        let call = &self.calls[id];
        let key = call.plan.key as u64;
        self.skips.push(Skip { key, started: call.started.at, returned: self.now(), replayed });
    }

    /// Returns the violations of `once` and `replay` in the whole schedule.
    #[must_use]
    pub fn judge_once(&self) -> Vec<String> {
        let clocks_agree = self.plan.clocks_agree();
        let run = |(id, call): (CallId, &CallRecord)| {
            let window = call.plan.once? * 1000 - EXPIRY_TOLERANCE;
            Some(Run {
                key: call.plan.key as u64,
                id: id as u64,
                started: call.granted.as_ref()?.when.at,
                succeeded: call.succeeded.map(|when| when.at),
                confirmed: call.done.map(|when| when.at),
                // The server measures the window by its own clock.
                window: if clocks_agree { window } else { 0 },
            })
        };
        let runs: Vec<_> = self.calls.iter().enumerate().filter_map(run).collect();
        let losses = self.cuts.iter().flat_map(|&at| {
            (0..KEYS as u64).map(move |key| Forgotten { key, from: at, to: at, noticed: u64::MAX })
        });
        judge(&runs, &self.skips, &losses.collect::<Vec<_>>()).into_iter().map(|found| found.text).collect()
    }
}
