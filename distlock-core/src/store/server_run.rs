//! Identifies a run of a PostgreSQL server, to find out whether a commit may have been lost since.
#![cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only PostgreSQL has runs"))]

use std::sync::Arc;

/// A run of a server, from its start or recovery until it stops. No commit is lost within one run.
#[derive(Clone)]
pub(crate) struct ServerRun {
    /// Changes with a failover, which can lose any commit.
    history: Arc<str>,
    /// Changes with every restart, which can lose asynchronous commits and open transactions.
    start: Arc<str>,
    /// Whether the session that has reported the run waits for the disk when it commits.
    commits_synchronously: bool,
}

impl ServerRun {
    /// Parses `<history>;<start>;<is synchronous>`, from `server_run_@` in the store's `schema/records.sql`.
    ///
    /// Any other text, such as the empty one before the server's first response, gives a run that no server has.
    pub(crate) fn parse(description: &str) -> Self {
        let mut parts = description.split(';');
        let mut next = || parts.next().unwrap_or("unknown");
        Self { history: next().into(), start: next().into(), commits_synchronously: next() == "t" }
    }

    /// Returns whether both describe the same run. The history is left out, because not every role can read it.
    pub(crate) fn has_same_start(&self, other: &Self) -> bool {
        self.start == other.start
    }

    /// Returns whether there has been no failover between the two runs.
    pub(crate) fn has_same_history(&self, other: &Self) -> bool {
        self.history == other.history
    }

    /// Returns the condition that the server has neither restarted nor failed over.
    pub(crate) fn not_restarted(&self) -> RunCondition {
        RunCondition { history: Arc::clone(&self.history), start: Some(Arc::clone(&self.start)) }
    }

    /// Returns the condition under which a completed commit of this run still exists.
    pub(crate) fn commit_not_lost(&self) -> RunCondition {
        let start = (!self.commits_synchronously).then(|| Arc::clone(&self.start));
        RunCondition { history: Arc::clone(&self.history), start }
    }
}

/// The parts of the server's run that must not have changed.
#[derive(Clone)]
pub(crate) struct RunCondition {
    history: Arc<str>,
    /// `None` allows a restart.
    start: Option<Arc<str>>,
}

impl RunCondition {
    /// Combines two conditions. If they contradict each other, the earlier one can no longer hold, so it is kept.
    pub(crate) fn and(&self, later: &Self) -> Self {
        let is_implied_by_later = self.history == later.history && self.start.is_none();
        if is_implied_by_later { later.clone() } else { self.clone() }
    }

    /// Returns the condition as the server tests it: a prefix of the result of `server_run_@`.
    pub(crate) fn to_prefix(&self) -> String {
        match &self.start {
            Some(start) => format!("{};{start};", self.history),
            None => format!("{};", self.history),
        }
    }
}
