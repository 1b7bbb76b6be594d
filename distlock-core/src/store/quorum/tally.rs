//! Counts the nodes' replies to one command, and determines the outcome.

use std::{fmt::Write, time::Duration};

use super::node::Nodes;
use crate::{
    store::contract::Acquired,
    types::{
        error::{StoreError, StoreErrorKind},
        holder::Holder,
    },
};

/// Returns the size of a majority of the configured nodes. Any two majorities share a node.
pub(super) fn majority(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// The replies to one command. Each node accepts the command, rejects it, or fails.
pub(super) struct Tally<T> {
    /// One entry per node, which is `None` until the node's result is known.
    pub(super) replies: Vec<Option<Result<T, StoreError>>>,
}

/// A reply that either accepts or rejects a command.
pub(super) trait Vote {
    fn accepts(&self) -> bool;
}

/// The outcome of a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A majority has accepted.
    Accepted,
    /// So many nodes have rejected that a majority cannot accept, whatever the remaining nodes reply.
    Rejected,
    /// A majority has replied, but the vote is split: it is neither `Accepted` nor `Rejected`.
    Divided,
    /// Too few nodes have replied without an error.
    Failed,
}

impl Vote for bool {
    fn accepts(&self) -> bool {
        *self
    }
}

impl Vote for Acquired {
    fn accepts(&self) -> bool {
        matches!(self, Self::Granted { .. })
    }
}

/// The reply to `inspect`. A node where the key is free counts as accepting, because it would grant the key.
impl Vote for Option<Holder> {
    fn accepts(&self) -> bool {
        self.is_none()
    }
}

impl<T: Vote> Tally<T> {
    pub(super) fn new(nodes: usize) -> Self {
        Self { replies: (0..nodes).map(|_| None).collect() }
    }

    /// Returns the replies that are not errors.
    pub(super) fn votes(&self) -> impl Iterator<Item = &T> {
        self.replies.iter().flatten().flatten()
    }

    /// Returns how many nodes have accepted.
    pub(super) fn accepted(&self) -> usize {
        self.votes().filter(|vote| vote.accepts()).count()
    }

    /// Returns how many nodes have rejected.
    pub(super) fn rejected(&self) -> usize {
        self.votes().filter(|vote| !vote.accepts()).count()
    }

    /// Returns the outcome according to the replies so far.
    pub(super) fn verdict(&self) -> Verdict {
        let (nodes, accepted, rejected) = (self.replies.len(), self.accepted(), self.rejected());
        let majority = majority(nodes);
        if accepted >= majority {
            Verdict::Accepted
        } else if nodes - rejected < majority {
            Verdict::Rejected
        } else if accepted + rejected >= majority {
            Verdict::Divided
        } else {
            Verdict::Failed
        }
    }

    /// Returns whether the outstanding replies can no longer improve the result for the caller.
    pub(super) fn is_decided(&self) -> bool {
        let pending = self.replies.iter().filter(|reply| reply.is_none()).count();
        let majority = majority(self.replies.len());
        match self.verdict() {
            Verdict::Accepted | Verdict::Rejected => true,
            Verdict::Divided => self.accepted() + pending < majority,
            Verdict::Failed => self.votes().count() + pending < majority,
        }
    }

    /// Builds the `NoQuorum` error, which lists each failed or pending node and its error.
    pub(super) fn error(&self, nodes: &Nodes) -> StoreError {
        self.error_with(nodes, "no response yet")
    }

    /// Like [`error`](Self::error), with this description of the nodes that have no result.
    fn error_with(&self, nodes: &Nodes, without_result: &str) -> StoreError {
        let errors: Vec<_> = self.replies.iter().flatten().filter_map(|reply| reply.as_ref().err()).collect();
        let (accepted, rejected) = (self.accepted(), self.rejected());
        let mut detail = if errors.is_empty() {
            format!("no quorum: {accepted} of {} nodes accepted and {rejected} rejected", nodes.len())
        } else {
            format!("no quorum: {} of {} nodes failed", errors.len(), nodes.len())
        };
        for (node, reply) in nodes.iter().zip(&self.replies) {
            let _ = match reply {
                None => write!(detail, "; {}: {without_result}", node.name),
                Some(Err(error)) => write!(detail, "; {}: {error:?}", node.name),
                Some(Ok(_)) => Ok(()),
            };
        }
        // Some errors are known to be temporary, such as a restart delay. If those nodes could complete a
        // majority, waiting calls should keep retrying for as long as they may need.
        let windows: Vec<_> = errors.iter().map(|error| error.retry_window(Duration::ZERO)).collect();
        let down = windows.iter().filter(|window| window.is_zero()).count();
        let may_recover = nodes.len() - down >= majority(nodes.len());
        let longest = windows.into_iter().max().unwrap_or_default();
        let window = if may_recover { longest } else { Duration::ZERO };
        StoreError::combined(StoreErrorKind::NoQuorum, detail, errors).with_retry_window(window)
    }
}

impl Tally<bool> {
    /// Returns `true` if the command was accepted, `false` if it was rejected, and an error otherwise.
    pub(super) fn outcome(&self, nodes: &Nodes) -> Result<bool, StoreError> {
        match self.verdict() {
            Verdict::Accepted => Ok(true),
            Verdict::Rejected => Ok(false),
            Verdict::Divided | Verdict::Failed => Err(self.error(nodes)),
        }
    }
}

/// Fails if a command would skip so many nodes that the others are no majority.
pub(super) fn require_majority(nodes: &Nodes) -> Result<(), StoreError> {
    // Count first, so that the usual case allocates nothing.
    let mut admitted = nodes.iter().filter(|node| node.admit().is_ok());
    if admitted.nth(majority(nodes.len()) - 1).is_some() {
        return Ok(());
    }
    let replies = nodes.iter().map(|node| node.admit().err().map(Err)).collect();
    let skipped = Tally::<bool> { replies };
    if skipped.is_decided() { Err(skipped.error_with(nodes, "not contacted")) } else { Ok(()) }
}

/// Returns the time until enough leases expire to free a majority, given the holder on each busy node.
///
/// Returns zero if a majority is already free, and `None` if it depends on a lease without an expiry.
pub(super) fn majority_free_in(nodes: usize, busy: &[Holder]) -> Option<Duration> {
    let mut remaining: Vec<_> = busy.iter().map(|holder| holder.remaining).collect();
    // A lease without an expiry sorts last.
    remaining.sort_by_key(|remaining| remaining.unwrap_or(Duration::MAX));
    let free = nodes - busy.len();
    if free >= majority(nodes) {
        return Some(Duration::ZERO);
    }
    let missing = majority(nodes) - free;
    remaining[missing - 1]
}

/// Returns the holder that a majority of the nodes reported, if any.
pub(super) fn majority_holder(nodes: usize, seen: &[Holder]) -> Option<&Holder> {
    let votes = |holder: &Holder| seen.iter().filter(|other| other.id() == holder.id()).count();
    seen.iter().find(|holder| votes(holder) >= majority(nodes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict, or `None` if the vote is still open.
    fn verdict(nodes: usize, accepted: usize, rejected: usize, failed: usize) -> Option<Verdict> {
        let mut tally = Tally::new(nodes);
        let replies = [(accepted, Ok(true)), (rejected, Ok(false)), (failed, Err(StoreError::timed_out()))];
        let replies = replies.into_iter().flat_map(|(times, reply)| std::iter::repeat_n(reply, times));
        for (node, reply) in replies.enumerate() {
            tally.replies[node] = Some(reply);
        }
        tally.is_decided().then(|| tally.verdict())
    }

    #[test]
    fn a_majority_is_of_the_nodes_configured() {
        assert_eq!([1, 2, 3, 4, 5, 6].map(majority), [1, 2, 2, 3, 3, 4]);
    }

    #[test]
    fn a_majority_decides_as_soon_as_it_has_replied() {
        assert_eq!(verdict(5, 3, 0, 0), Some(Verdict::Accepted));
        assert_eq!(verdict(5, 2, 2, 0), None);
        assert_eq!(verdict(5, 0, 3, 0), Some(Verdict::Rejected));
        assert_eq!(verdict(5, 2, 3, 0), Some(Verdict::Rejected));
        // Two of four are not a majority, but they prevent anyone else from getting one.
        assert_eq!(verdict(4, 2, 1, 0), None);
        assert_eq!(verdict(4, 2, 2, 0), Some(Verdict::Rejected));
    }

    #[test]
    fn a_node_that_fails_neither_accepts_nor_rejects() {
        assert_eq!(verdict(5, 2, 0, 2), None);
        assert_eq!(verdict(5, 2, 0, 3), Some(Verdict::Failed));
        assert_eq!(verdict(5, 2, 2, 1), Some(Verdict::Divided));
        // The fifth node could still be the third to reply.
        assert_eq!(verdict(5, 0, 2, 2), None);
        assert_eq!(verdict(5, 1, 2, 1), Some(Verdict::Divided));
        assert_eq!(verdict(5, 0, 0, 3), Some(Verdict::Failed));
        assert_eq!(verdict(3, 0, 2, 1), Some(Verdict::Rejected));
    }

    #[test]
    fn a_holder_needs_a_majority_of_the_nodes_configured() {
        let holders = [b"a", b"b", b"a", b"a"].map(|value| Holder::stored("k", value));
        let id = |nodes, seen: &[Holder]| majority_holder(nodes, seen).and_then(Holder::id);
        assert_eq!(id(5, &holders), holders[0].id());
        assert_eq!((id(5, &holders[..3]), id(3, &holders[..2]), id(3, &[])), (None, None, None));
        assert_eq!(id(3, &holders[..3]), holders[0].id());
    }

    #[test]
    fn a_majority_is_free_when_enough_leases_have_expired() {
        let free_in = |nodes, busy: &[Option<u64>]| {
            let holder =
                |seconds: &Option<u64>| Holder::unknown("k").with_remaining(seconds.map(Duration::from_secs));
            majority_free_in(nodes, &busy.iter().map(holder).collect::<Vec<_>>()).map(|free| free.as_secs())
        };
        assert_eq!(free_in(5, &[Some(3), Some(1), Some(2)]), Some(1));
        assert_eq!(free_in(5, &[Some(5), Some(4), Some(3), Some(2), Some(1)]), Some(3));
        assert_eq!(free_in(5, &[Some(9), Some(9)]), Some(0));
        assert_eq!(free_in(3, &[None, Some(1), None]), None);
    }
}
