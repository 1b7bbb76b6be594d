//! Sends one command to all nodes concurrently, and collects the replies.

use std::{future::poll_fn, mem, task::Poll, time::Duration};

use futures_util::FutureExt;
use tokio::{
    sync::watch,
    time::{Instant, timeout, timeout_at},
};

use super::{
    node::{InFlight, Nodes},
    tally::{Tally, Verdict, Vote},
};
use crate::{
    store::{Store, StoreFuture, retry::Resending},
    types::{
        error::{StoreError, StoreErrorKind},
        key::Key,
    },
    util::sys,
};

/// One command for one key, in flight to the nodes.
pub(super) struct Round<T, C> {
    nodes: Nodes,
    key: Key,
    /// Sends the command to one store. It is called again for a node whose connection breaks.
    command: C,
    /// A time no later than when the command was sent.
    pub(super) sent: Instant,
    /// The replies received so far.
    pub(super) tally: Tally<T>,
    pending: Vec<Pending<T>>,
    /// The nodes that have replied, and may have run the command more than once.
    resent: Vec<usize>,
}

/// An outstanding reply from one node.
struct Pending<T> {
    node: usize,
    reply: Resending<T>,
    _in_flight: InFlight,
    /// Set once a background task takes over this reply. Dropping it unblocks the commands that are waiting
    /// for the reply.
    late: Option<watch::Sender<()>>,
}

/// If a majority has replied but the outcome is still open, the remaining nodes get this many times the
/// elapsed time to reply.
const STRAGGLER_TIMEOUT_FACTOR: u32 = 3;

/// A node is slow if its reply takes this many times as long as the decision, and at least
/// [`MIN_SLOW_THRESHOLD`]. Later commands skip a slow node until it responds to a probe.
const SLOW_FACTOR: u32 = 10;
pub(super) const MIN_SLOW_THRESHOLD: Duration = Duration::from_millis(500);

impl<T, C> Round<T, C>
where
    T: Vote + Send + 'static,
    C: Fn(&dyn Store, &Key) -> StoreFuture<T> + Clone + Send + Sync + 'static,
{
    /// Sends a command to all nodes.
    pub(super) fn start(nodes: &Nodes, key: &Key, command: C) -> Self {
        Self::start_with(nodes, key, Tally::new(nodes.len()), command)
    }

    /// Sends a command to the nodes that have no reply in `tally` yet. A node that is marked as down fails
    /// immediately.
    pub(super) fn start_with(nodes: &Nodes, key: &Key, mut tally: Tally<T>, command: C) -> Self {
        let mut pending = Vec::with_capacity(nodes.len());
        for (index, node) in nodes.iter().enumerate() {
            if tally.replies[index].is_some() {
                continue;
            }
            match node.admit() {
                Ok(in_flight) => {
                    let reply = Resending::new(node.send(key, command.clone()));
                    pending.push(Pending { node: index, reply, _in_flight: in_flight, late: None });
                }
                Err(error) => tally.replies[index] = Some(Err(error)),
            }
        }
        let (nodes, key) = (nodes.clone(), key.clone());
        Self { nodes, key, command, sent: Instant::now(), tally, pending, resent: Vec::new() }
    }

    /// Waits until the replies decide the command.
    ///
    /// Once a majority has replied, the remaining nodes get [`STRAGGLER_TIMEOUT_FACTOR`] times the elapsed
    /// time, and at least `min_timeout`. Without this limit, a hung minority would stall every contender
    /// whenever the other nodes split the vote.
    pub(super) async fn decide(&mut self, min_timeout: Duration) {
        self.collect_until(|tally| tally.verdict() != Verdict::Failed || tally.is_decided()).await;
        if !self.tally.is_decided() {
            let max_wait = (self.sent.elapsed() * STRAGGLER_TIMEOUT_FACTOR).max(min_timeout);
            let _ = timeout(max_wait, self.collect_until(Tally::is_decided)).await;
        }
    }

    /// Adds replies to the tally until `is_enough` returns true or all nodes have replied.
    pub(super) async fn collect_until(&mut self, is_enough: impl Fn(&Tally<T>) -> bool) {
        while !is_enough(&self.tally)
            && let Some((node, reply)) = self.next_reply().await
        {
            self.tally.replies[node] = Some(reply);
        }
    }

    /// Returns the replies so far, and spawns a task to wait for the rest. `on_reply` is called for every
    /// reply, whether it arrives before or after this call. Its last argument is whether the command was resent.
    pub(super) fn finish(
        mut self,
        mut on_reply: impl FnMut(usize, &Result<T, StoreError>, bool) + Send + 'static,
    ) -> Tally<T> {
        let tally = mem::replace(&mut self.tally, Tally::new(0));
        for (node, reply) in tally.replies.iter().enumerate() {
            if let Some(reply) = reply {
                on_reply(node, reply, self.resent.contains(&node));
            }
        }
        // Poll once to send any commands that were not needed for the decision. They must go out before this
        // runtime's next command.
        self.record_late(&mut on_reply).now_or_never();
        if !self.pending.is_empty() {
            for pending in &mut self.pending {
                pending.late = Some(self.nodes[pending.node].record_late(&self.key));
            }
            sys::spawn_here(self.finish_late(on_reply));
        }
        tally
    }

    /// Waits for the late replies, and marks nodes as down if they are much slower than the majority.
    async fn finish_late(mut self, mut on_reply: impl FnMut(usize, &Result<T, StoreError>, bool)) {
        let silence = (self.sent.elapsed() * SLOW_FACTOR).max(MIN_SLOW_THRESHOLD);
        let slow_at = self.sent + silence;
        if timeout_at(slow_at, self.record_late(&mut on_reply)).await.is_err() {
            // A timer that fires very late means that this runtime was stalled. The replies may be waiting
            // unread, so do not blame the nodes.
            if slow_at.elapsed() < MIN_SLOW_THRESHOLD / 2 {
                let detail = format!("no response for {silence:.0?}");
                let error = StoreError::new(StoreErrorKind::Unreachable, detail);
                self.pending.iter().for_each(|slow| self.nodes[slow.node].on_error(&error));
            }
            self.record_late(&mut on_reply).await;
        }
    }

    async fn record_late(&mut self, on_reply: &mut impl FnMut(usize, &Result<T, StoreError>, bool)) {
        while let Some((node, reply)) = self.next_reply().await {
            on_reply(node, &reply, self.resent.contains(&node));
        }
    }

    /// Returns the next reply and the index of its node. A connection error or timeout marks the node as
    /// down.
    ///
    /// Each wake-up polls all pending replies. With so few nodes, that is cheaper than a waker for each.
    async fn next_reply(&mut self) -> Option<(usize, Result<T, StoreError>)> {
        poll_fn(|cx| {
            for (index, pending) in self.pending.iter_mut().enumerate() {
                let node = &self.nodes[pending.node];
                let send = || (self.command)(&*node.store, &self.key);
                if let Poll::Ready(reply) = pending.reply.poll(cx, send) {
                    if let Err(error) = &reply {
                        node.on_error(error);
                    }
                    if pending.reply.was_resent() {
                        self.resent.push(pending.node);
                    }
                    return Poll::Ready(Some((self.pending.swap_remove(index).node, reply)));
                }
            }
            if self.pending.is_empty() { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }
}
