//! The commits that the work of a `once` consists of, and what the server must not do for them to survive.
#![cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only PostgreSQL has tickets"))]

use crate::store::server_run::{RunCondition, ServerRun};

/// The commits that a function has made so far. The library only records the function's work if all of them survive.
#[derive(Clone)]
pub(crate) struct Commits {
    /// What all commits need, once they have completed.
    all: RunCondition,
    /// What the latest commit needs. That can be more, because any restart loses a transaction that is still open.
    latest: RunCondition,
}

impl Commits {
    /// A transaction that has passed its check, and may still be open.
    pub(crate) fn possibly_open(run: &ServerRun) -> Self {
        Self { all: run.commit_not_lost(), latest: run.not_restarted() }
    }

    /// A transaction that has committed.
    pub(crate) fn completed(run: &ServerRun) -> Self {
        Self { all: run.commit_not_lost(), latest: run.commit_not_lost() }
    }

    /// The commit behind a replayed result. Another call has made it, with settings that this call cannot see.
    #[cfg(feature = "replay")]
    pub(crate) fn replayed(run: &ServerRun) -> Self {
        Self { all: run.not_restarted(), latest: run.not_restarted() }
    }

    pub(super) fn followed_by(&self, later: &Self) -> Self {
        Self { all: self.all.and(&later.all), latest: later.latest.clone() }
    }

    /// Returns the condition under which none of the commits has been lost.
    pub(crate) fn not_lost(&self) -> RunCondition {
        self.all.and(&self.latest)
    }
}
