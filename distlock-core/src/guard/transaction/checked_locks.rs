//! Collects the locks that a transaction checks, and the completion records that it stores.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use super::record::Record;
use crate::{
    engine::lease::{Commits, Lease, Progress, Recorder, Relation, TicketState},
    guard::{LockGuard, call_chain},
};

/// A guard, and the other locks of its manager that a commit through the guard runs under.
pub(super) struct CheckedLocks<'a> {
    guard: &'a LockGuard,
    state: &'a TicketState,
    /// The last lease of each other lock.
    others: Vec<(Arc<Lease>, Relation)>,
}

impl<'a> CheckedLocks<'a> {
    /// Collects the other attributes of the guard's function, and the running locks that the guard was acquired under.
    /// Returns `None` if the guard is not in PostgreSQL.
    pub(super) fn of(guard: &'a LockGuard) -> Option<Self> {
        let state = guard.lease.ticket.as_deref()?;
        Some(Self { guard, state, others: state.running_neighbours() })
    }

    /// Adds the locks that are polling the current code, which include those of a callee that was passed the guard.
    pub(super) fn with_call_chain(mut self) -> Self {
        let own_lease = &self.guard.lease;
        let (own_runs, enclosing): (Vec<_>, Vec<_>) = call_chain::frames(&self.guard.keeper.manager)
            .partition(|frame| Arc::ptr_eq(&frame.lease, own_lease));
        let runs_in_this_task = own_runs.iter().any(|frame| !frame.is_inherited);
        // From the outside in, so that the last word about a lock is that of this task.
        for frame in enclosing.iter().rev() {
            let relation = if frame.is_inherited {
                Relation::DetachedCaller
            } else if self.state.has_run_inside(&frame.lease) {
                Relation::AroundRun
            } else {
                Relation::AroundCommit
            };
            match self.others.iter_mut().find(|(other, _)| Arc::ptr_eq(other, &frame.lease)) {
                None => self.others.push((Arc::clone(&frame.lease), relation)),
                // A detached function can return its guard to the caller.
                Some((_, known @ Relation::DetachedCaller)) => *known = relation,
                // A guard's `run` in a detached function can outlive the caller that acquired the guard.
                Some((_, known)) if frame.is_inherited && runs_in_this_task => *known = relation,
                Some(_) => {}
            }
        }
        self
    }

    /// Returns the leases to check. The guard's own leases have no relation.
    pub(super) fn leases(&self) -> impl Iterator<Item = (&Lease, Option<Relation>)> {
        let others = self.others.iter().filter(|(_, relation)| *relation != Relation::DetachedCaller);
        let others =
            others.flat_map(|(last, relation)| last.and_earlier().map(|lease| (lease, Some(*relation))));
        self.guard.leases().map(|lease| (lease, None)).chain(others)
    }

    /// Returns the leases with `once` of the guard, and then those of its function's other attributes.
    fn function_onces(&self) -> impl Iterator<Item = &Arc<Lease>> {
        let attributes = self.others.iter().filter(|(_, relation)| *relation == Relation::SameFunction);
        let leases = self.guard.guards().map(|guard| &guard.lease).chain(attributes.map(|(lease, _)| lease));
        leases.filter(|lease| lease.options.once.is_some())
    }

    pub(super) fn first_once(&self) -> Option<&Arc<Lease>> {
        self.function_onces().next()
    }

    /// Returns the records of `commit_done`, without results: the first `once`, and every other `once` of the function
    /// that has no guard to commit it with.
    pub(super) fn records(&self) -> Vec<Record> {
        let has_guard =
            |lease: &Lease| lease.ticket.as_ref().is_some_and(|state| state.has_guard_variable.load(Relaxed));
        let others = self.function_onces().skip(1).filter(|lease| !has_guard(lease));
        let leases = self.first_once().into_iter().chain(others);
        leases.map(|lease| Record { lease: Arc::clone(lease), takes_result: false }).collect()
    }

    /// Returns whether a `commit_done` through another guard of the function may have committed unnoticed.
    pub(super) fn has_other_commit_in_doubt(&self, records: &[Record]) -> bool {
        let is_other = |lease: &&Arc<Lease>| !records.iter().any(|record| Arc::ptr_eq(&record.lease, lease));
        let mut others = self.function_onces().filter(is_other).filter_map(|lease| lease.ticket.as_ref());
        others.any(|state| matches!(state.recorder(), Recorder::Transaction(Progress::InDoubt)))
    }

    /// Returns every `once` around the commit, also across `detach`.
    fn all_onces(&self) -> impl Iterator<Item = (&Lease, &TicketState)> {
        let leases = self.guard.leases().chain(self.others.iter().map(|(lease, _)| &**lease));
        let onces = leases.filter(|lease| lease.options.once.is_some());
        onces.filter_map(|lease| Some((lease, lease.ticket.as_deref()?)))
    }

    /// Returns the `once` leases that are going to store a record outside the transaction.
    pub(super) fn separate_onces(&self) -> impl Iterator<Item = (&Lease, &TicketState)> {
        self.all_onces().filter(|(lease, state)| state.has_separate_record() && lease.check().is_ok())
    }

    /// Makes the record of every `once` around the commit depend on that commit.
    pub(super) fn tie_onces_to(&self, commit: &Commits) {
        for (_, state) in self.all_onces() {
            state.depend_on(commit);
        }
    }

    /// Like [`tie_onces_to`](Self::tie_onces_to) for a ticket, which cannot query its transaction. The manager's session
    /// stands in for it. If the server has restarted unnoticed, this errs towards storing no record.
    pub(super) fn tie_onces_to_unseen_commit(&self) {
        self.tie_onces_to(&Commits::possibly_open(&self.state.grant.database.latest_run()));
    }
}
