//! What happens to processes, to the server and to clocks in a schedule, and what it excuses.

use super::{CallId, CallRecord, History, ms};
use crate::simulate::{plan::Form, server::data::Data};

impl History {
    /// Notes that a process stands still.
    pub fn stands_still(&mut self, process: u32, lasts: u64) {
        self.note(format_args!("process {process} stands still for {:.0} ms", ms(lasts)));
        let (now, until) = (self.now(), self.now() + lasts);
        self.stills.entry(process).or_default().push((now, until));
        self.disturbances.extend([(now, now), (until, until)]);
        self.calm_from = self.calm_from.max(until);
    }

    /// When a process stood still.
    pub(super) fn stills_of(&self, process: u32) -> &[(u64, u64)] {
        self.stills.get(&process).map_or(&[], Vec::as_slice)
    }

    /// For how long a process stood still between two times.
    #[must_use]
    pub fn stood_still(&self, process: u32, from: u64, until: u64) -> u64 {
        let stills = self.stills_of(process).iter();
        stills.map(|(begin, end)| (*end).min(until).saturating_sub((*begin).max(from))).sum()
    }

    /// Notes that a process is gone.
    pub fn killed(&mut self, process: u32) {
        self.gone.insert(process, self.now());
    }

    /// Whether a process was killed.
    #[must_use]
    pub fn is_gone(&self, process: u32) -> bool {
        self.gone.contains_key(&process)
    }

    /// Notes that the manager of a process is about to be shut down: all its guards say that they are lost.
    pub fn gives_up(&mut self, process: u32) {
        self.given_up.insert(process, self.now());
        for call in self.calls.iter_mut().filter(|call| call.process == process) {
            call.valid_until = 0;
        }
    }

    /// Notes that the manager of a process is shut down: nothing that the process has is held any more.
    pub fn shut_down(&mut self, process: u32, data: &Data) {
        let now = self.now();
        self.note(format_args!("process {process} is shut down"));
        self.shut_down.insert(process);
        // A body in a runtime that stands still is waited for until its lease is over.
        let has_stood_still = self.stood_still(process, 0, now) > 0;
        let runs = |call: &CallRecord| {
            (call.process, call.plan.form) == (process, Form::Run)
                && call.granted.is_some()
                && call.ended.is_none()
                && !has_stood_still
        };
        if let Some(call) = self.calls.iter().position(runs) {
            self.violated(format!("process {process} is shut down, and the body of call {call} runs"));
        }
        let since = self.given_up.get(&process).copied().unwrap_or(now);
        let is_disturbed = self.disturbances.iter().any(|(from, until)| *from < now && *until > since);
        let has_its_key = |id: &CallId| {
            let call = &self.calls[*id];
            let key = data.owner_of(self.keys[call.plan.key].lock.as_bytes());
            let is_its = |granted: &super::Granted| key.as_ref() == Some(&granted.value);
            // The stand-in of a reader stays for as long as other processes have readers.
            call.process == process
                && !call.plan.shared
                && call.granted.as_ref().is_some_and(is_its)
                && !self.is_excused(*id)
        };
        // A lease that was handed over within the process is that of several calls.
        let have_keys: Vec<_> = (0..self.calls.len()).filter(has_its_key).collect();
        // `shutdown` only waits for one response timeout, 1 s, for a release that its caller has stopped polling.
        let stalls = |call: &CallId| self.calls[*call].plan.release_stalls_for.is_some_and(|ms| ms >= 1000);
        if !(is_disturbed || has_stood_still || self.plan.leaves_leases() || have_keys.iter().any(stalls))
            && have_keys.iter().all(|call| self.calls[*call].plan.at_least == 0)
            && let Some(call) = have_keys.first()
        {
            self.violated(format!("process {process} is shut down, and call {call} has its key"));
        }
    }

    /// Whether the server's clock was stepped back.
    #[must_use]
    pub fn has_stepped_back(&self) -> bool {
        self.has_stepped_back
    }

    /// Notes that the hosts were suspended: every lease and lock delay has so much less time left.
    pub fn suspended(&mut self, lasts: u64) {
        self.disturbances.push((self.now(), self.now()));
        for call in &mut self.calls {
            call.valid_until = call.valid_until.saturating_sub(lasts);
            call.leased_until = call.leased_until.saturating_sub(lasts);
            if let Some(delay) = &mut call.delay {
                delay.earliest_end = delay.earliest_end.saturating_sub(lasts);
            }
        }
    }

    /// Notes that the server's clock was stepped. A step ahead ends leases before their time, which clients
    /// cannot know.
    pub fn clock_stepped(&mut self, by: i64) {
        if by > 0 {
            self.cuts.push(self.now());
        } else {
            self.has_stepped_back = true;
        }
    }

    /// Notes that the server has lost its data, and with them its leases.
    pub fn data_lost(&mut self) {
        self.cuts.push(self.now());
        self.has_lost_data = true;
    }

    /// Whether the call may have lost its lease without a way to know. Without `fair`, a lease may be older
    /// than its call.
    #[must_use]
    pub fn is_excused(&self, call: CallId) -> bool {
        let Some(last) = self.cuts.iter().max() else { return false };
        let (own, record) = (&self.calls[call].granted, &self.calls[call]);
        let is_cut = |call: &CallRecord| call.started.at <= *last;
        // A lease that was left to the call may have been cut before. Then the server has no value of it any
        // more, or has that of another owner.
        let is_same = |other: &CallRecord| {
            let may_be_left = !record.plan.fair && other.process == record.process;
            let has_its_value = own.as_ref().is_some_and(|own| {
                !own.value.is_empty() && other.granted.as_ref().is_some_and(|other| other.value == own.value)
            });
            other.plan.key == record.plan.key && (may_be_left || has_its_value)
        };
        is_cut(record) || self.calls.iter().any(|other| is_cut(other) && is_same(other))
    }

    /// Whether the body of a call has to have ended when another call is granted the key now.
    ///
    /// Nothing ends the body of a process that stands still or is gone. Where clocks disagree, a body may end late,
    /// and is not polled until then.
    pub(super) fn must_have_ended(&self, id: CallId) -> bool {
        let call = &self.calls[id];
        let Some(granted) = &call.granted else { return false };
        call.plan.form == Form::Run
            && self.plan.clocks_agree()
            && !self.is_gone(call.process)
            && self.stood_still(call.process, granted.when.at, self.now()) == 0
            && !self.is_excused(id)
    }
}
