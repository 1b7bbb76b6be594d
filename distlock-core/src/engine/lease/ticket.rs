//! What a lease in PostgreSQL knows about the transactions that verify it: which other leases its ticket covers,
//! and who may create its completion record.
#![cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only PostgreSQL has tickets"))]

use std::any::Any;
use std::sync::{Arc, Weak, atomic::Ordering::Relaxed};

use super::{Lease, commits::Commits};
use crate::{
    store::grant::Grant,
    util::sync::{AtomicBool, Mutex},
};

pub(crate) struct TicketState {
    pub(crate) grant: Arc<Grant>,
    /// Set for a call with `replay`.
    #[cfg(feature = "replay")]
    pub(crate) replay: std::sync::OnceLock<ReplaySettings>,
    /// Whether the lease belongs to an attribute with `guard`, whose function decides what that guard records.
    pub(crate) has_guard_variable: AtomicBool,
    /// Whether the lease's function calls `commit_done` or `done_ticket`, which it may not have reached yet.
    pub(crate) expects_commit_done: AtomicBool,
    /// The locks of this manager that the guard was acquired under, and the other attributes of its function. Like the
    /// next list, this one is kept on the guard's last lease, and has the last lease of each lock.
    neighbours: Mutex<Vec<(WeakLease, Relation)>>,
    /// The locks that have enclosed a `run` of the guard. That alone does not make a commit check them.
    around_runs: Mutex<Vec<WeakLease>>,
    recorder: Mutex<Recorder>,
}

/// A weak reference to another lease. Its type is erased, because rustc would otherwise walk through `Lease` a second time
/// to prove that a locked future is `Send`, at the expense of the user's recursion limit.
#[derive(Clone)]
struct WeakLease(Weak<dyn Any + Send + Sync>);

impl WeakLease {
    fn new(lease: &Arc<Lease>) -> Self {
        Self(Arc::<Lease>::downgrade(lease))
    }

    fn upgrade(&self) -> Option<Arc<Lease>> {
        self.0.upgrade()?.downcast().ok()
    }

    fn is(&self, lease: &Arc<Lease>) -> bool {
        std::ptr::addr_eq(self.0.as_ptr(), Arc::as_ptr(lease))
    }

    fn exists(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// What a transaction needs to build the payload of a completion record.
#[cfg(feature = "replay")]
pub(crate) struct ReplaySettings {
    /// The first line of the payload.
    pub(crate) fingerprint: String,
    pub(crate) max_bytes: usize,
    /// The name of the type that a retry deserialises.
    pub(crate) value_type: &'static str,
}

/// How another lock relates to a commit through this lease's guard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation {
    /// It belongs to another attribute of the guard's function.
    SameFunction,
    /// The guard was acquired under it.
    Caller,
    /// It encloses the code that commits. A callee's lock does, if the callee was passed the guard.
    AroundCommit,
    /// The same, and it also encloses a `run` of the guard, or has done so.
    AroundRun,
    /// The function was detached from this caller. It can outlive the caller's lock, so no ticket covers that lock.
    DetachedCaller,
}

/// Who creates the completion record of a lease with `once`.
#[derive(Clone, Default)]
pub(crate) enum Recorder {
    /// The library, when the work has succeeded.
    #[default]
    Library,
    /// The library, unless the server may have lost one of these commits.
    LibraryUnlessLost(Commits),
    /// Only the user's transaction.
    Transaction(Progress),
}

/// How far a transaction is known to have got with a completion record.
#[derive(Clone)]
pub(crate) enum Progress {
    /// The user has a ticket, and runs the statements.
    Unseen,
    /// `commit_done` has not returned `Ok`. Its commit may have succeeded anyway.
    InDoubt,
    /// `commit_done` has returned `Ok`. `payload` is what the record holds, if that is known.
    Committed { payload: Option<String> },
}

impl TicketState {
    pub(super) fn new(grant: Arc<Grant>) -> Self {
        Self {
            grant,
            #[cfg(feature = "replay")]
            replay: std::sync::OnceLock::new(),
            has_guard_variable: AtomicBool::new(false),
            expects_commit_done: AtomicBool::new(false),
            neighbours: Mutex::default(),
            around_runs: Mutex::default(),
            recorder: Mutex::default(),
        }
    }

    pub(crate) fn add_neighbour(&self, lease: &Arc<Lease>, relation: Relation) {
        let mut neighbours = self.neighbours.lock();
        neighbours.retain(|(other, _)| other.exists() && !other.is(lease));
        neighbours.push((WeakLease::new(lease), relation));
    }

    /// Returns the neighbours whose locked futures are still running.
    pub(crate) fn running_neighbours(&self) -> Vec<(Arc<Lease>, Relation)> {
        let neighbours = self.neighbours.lock().clone();
        let alive = neighbours.into_iter().filter_map(|(lease, relation)| Some((lease.upgrade()?, relation)));
        alive.filter(|(lease, _)| lease.bodies.number() > 0).collect()
    }

    pub(crate) fn on_run_inside(&self, lease: &Arc<Lease>) {
        let mut around_runs = self.around_runs.lock();
        around_runs.retain(|other| other.exists() && !other.is(lease));
        around_runs.push(WeakLease::new(lease));
    }

    pub(crate) fn has_run_inside(&self, lease: &Arc<Lease>) -> bool {
        self.around_runs.lock().iter().any(|other| other.is(lease))
    }

    pub(crate) fn recorder(&self) -> Recorder {
        self.recorder.lock().clone()
    }

    /// Returns whether the library will store the completion record, outside the user's transaction.
    pub(crate) fn has_separate_record(&self) -> bool {
        !self.expects_commit_done.load(Relaxed) && !self.is_record_left_to_transaction()
    }

    pub(crate) fn is_record_left_to_transaction(&self) -> bool {
        matches!(*self.recorder.lock(), Recorder::Transaction(_))
    }

    pub(crate) fn leave_record_to_transaction(&self, progress: Progress) {
        *self.recorder.lock() = Recorder::Transaction(progress);
    }

    /// Records that the success of this lease's work depends on a further commit.
    pub(crate) fn depend_on(&self, commit: &Commits) {
        let mut recorder = self.recorder.lock();
        *recorder = Recorder::LibraryUnlessLost(match &*recorder {
            Recorder::Transaction(_) => return,
            Recorder::Library => commit.clone(),
            Recorder::LibraryUnlessLost(earlier) => earlier.followed_by(commit),
        });
    }
}
