//! What a lease in PostgreSQL knows about the transactions that verify it: which other leases its ticket covers,
//! and who may create its completion record.
#![cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only PostgreSQL has tickets"))]

use std::sync::{Arc, Weak, atomic::AtomicBool};

use super::Lease;
use crate::{store::grant::Grant, util::sync::Mutex};

pub(crate) struct TicketState {
    pub(crate) grant: Arc<Grant>,
    /// Set for a call with `replay`.
    #[cfg(feature = "replay")]
    pub(crate) replay: std::sync::OnceLock<ReplaySettings>,
    /// Whether the lease belongs to an attribute with `guard`, whose function decides what that guard records.
    pub(crate) is_named: AtomicBool,
    /// The other leases of this manager that the lease's function runs under.
    neighbours: Mutex<Vec<(Weak<Lease>, Relation)>>,
    recorder: Mutex<Recorder>,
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

/// How another lease relates to the function that holds this one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation {
    /// It belongs to another attribute of the function.
    SameFunction,
    Caller,
    /// It encloses the code that commits, but not the guard. A callee's lock does, if the callee was passed the guard.
    AroundCommit,
    /// The function was detached from this caller. It can outlive the caller's lock, so no ticket covers that lock.
    DetachedCaller,
}

/// Who creates the completion record of a lease with `once`.
#[derive(Clone, Default)]
pub(crate) enum Recorder {
    /// The library, when the work has succeeded.
    #[default]
    Library,
    /// The library, unless the server may have lost the work. Both fields are prefixes of a [`ServerRun`](crate::store::grant::ServerRun).
    LibraryDuring {
        /// What must not change for all commits so far to survive.
        all_commits: Arc<str>,
        /// What must not change for the latest commit. Any restart loses a transaction that is still open.
        latest_commit: Arc<str>,
    },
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
            is_named: AtomicBool::new(false),
            neighbours: Mutex::default(),
            recorder: Mutex::default(),
        }
    }

    pub(crate) fn add_neighbour(&self, lease: &Arc<Lease>, relation: Relation) {
        let mut neighbours = self.neighbours.lock();
        neighbours.retain(|(other, _)| other.strong_count() > 0 && other.as_ptr() != Arc::as_ptr(lease));
        neighbours.push((Arc::downgrade(lease), relation));
    }

    /// Returns the neighbours whose locked futures are still running.
    pub(crate) fn running_neighbours(&self) -> Vec<(Arc<Lease>, Relation)> {
        let neighbours = self.neighbours.lock().clone();
        let alive = neighbours.into_iter().filter_map(|(lease, relation)| Some((lease.upgrade()?, relation)));
        alive.filter(|(lease, _)| lease.bodies.number() > 0).collect()
    }

    pub(crate) fn recorder(&self) -> Recorder {
        self.recorder.lock().clone()
    }

    pub(crate) fn leave_record_to_transaction(&self, progress: Progress) {
        *self.recorder.lock() = Recorder::Transaction(progress);
    }

    /// Records that this lease's success depends on a commit, which survives as long as the server's run starts with
    /// `needs`. Until a later commit, the run must also start with `needs_for_now`.
    pub(crate) fn add_commit(&self, needs: &str, needs_for_now: &str) {
        let mut recorder = self.recorder.lock();
        let all_commits = match &*recorder {
            Recorder::Transaction(_) => return,
            Recorder::Library => needs.into(),
            Recorder::LibraryDuring { all_commits, .. } => stricter(all_commits, needs).into(),
        };
        *recorder = Recorder::LibraryDuring { all_commits, latest_commit: needs_for_now.into() };
    }
}

/// Combines two conditions on the server's run. If they contradict each other, the earlier one no longer holds, and so
/// prevents the record.
pub(crate) fn stricter<'a>(earlier: &'a str, later: &'a str) -> &'a str {
    if later.starts_with(earlier) { later } else { earlier }
}
