//! The slot map: which server has which slot, as far as this process knows.
//!
//! It may be wrong at any time, because slots move. A server that does not have a slot answers where the slot
//! is, so that an entry that is out of date costs a round trip and nothing else.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    super::{super::notes::Notes, RedisStore, connect::endpoint::Place, keys::SLOTS, waiters::Waiters},
    topology::Range,
};
use crate::sync::Mutex;

/// How long after a server's answer a slot counts as moving. After that, the whole form of a command is tried
/// again.
const MOVING_FOR: Duration = Duration::from_millis(500);

/// A server of a cluster.
pub(super) struct Node {
    pub(super) store: RedisStore,
    pub(super) place: Place,
}

/// Which server has which slot.
#[derive(Default)]
pub(super) struct SlotMap {
    state: Mutex<State>,
    /// The slots that were said to be moving.
    moving: Notes<u16, ()>,
    /// They ask again after each change: a slot has another server, or has begun to move.
    pub(super) waiters: Arc<Waiters>,
}

#[derive(Default)]
struct State {
    /// The primaries.
    nodes: Vec<Arc<Node>>,
    /// All servers, replicas among them.
    servers: BTreeSet<Place>,
    /// The primary of each slot. Empty before the first answer.
    of_slot: Vec<Option<Arc<Node>>>,
}

impl State {
    fn find(&self, place: &Place) -> Option<Arc<Node>> {
        self.nodes.iter().find(|node| node.place == *place).cloned()
    }

    fn find_or_add(&mut self, place: &Place, make: impl FnOnce() -> Arc<Node>) -> Arc<Node> {
        self.find(place).unwrap_or_else(|| {
            let node = make();
            self.nodes.push(Arc::clone(&node));
            node
        })
    }
}

impl SlotMap {
    /// The server that has the slot.
    pub(super) fn node_of(&self, slot: u16) -> Option<Arc<Node>> {
        self.state.lock().of_slot.get(usize::from(slot))?.clone()
    }

    /// The primaries.
    pub(super) fn nodes(&self) -> Vec<Arc<Node>> {
        self.state.lock().nodes.clone()
    }

    /// All servers.
    pub(super) fn servers(&self) -> BTreeSet<Place> {
        self.state.lock().servers.clone()
    }

    /// Replaces the map by what a server has said. `make` makes a server that is not known yet, by its place
    /// and a slot that it has.
    pub(super) fn replace(&self, ranges: Vec<Range>, make: impl Fn(&Place, u16) -> Arc<Node>) {
        let mut state = self.state.lock();
        let mut new = State { of_slot: vec![None; usize::from(SLOTS)], ..State::default() };
        for Range { first, last, primary, replicas } in ranges {
            let node =
                new.find_or_add(&primary, || state.find(&primary).unwrap_or_else(|| make(&primary, first)));
            for slot in first..=last.min(SLOTS - 1) {
                new.of_slot[usize::from(slot)] = Some(Arc::clone(&node));
            }
            new.servers.insert(primary);
            new.servers.extend(replicas);
        }
        let identity = |node: &Option<Arc<Node>>| node.as_ref().map(Arc::as_ptr);
        let has_changed = state.of_slot.iter().map(identity).ne(new.of_slot.iter().map(identity));
        let old = std::mem::replace(&mut *state, new);
        drop(state);
        // Outside the lock: dropping a store closes its connections.
        drop(old);
        if has_changed {
            self.waiters.wake(None);
        }
    }

    /// The primary at a place. One that is not known is made, and kept until the next map: a server that gets
    /// its first slot is named for each of the slot's keys.
    pub(super) fn find_or_add(&self, place: &Place, make: impl FnOnce() -> Arc<Node>) -> Arc<Node> {
        self.state.lock().find_or_add(place, make)
    }

    /// Notes that the server has the slot, which has moved there.
    pub(super) fn learn(&self, slot: u16, node: &Arc<Node>) {
        let mut state = self.state.lock();
        let node = state.find_or_add(&node.place, || Arc::clone(node));
        self.moving.forget(&slot);
        if let Some(of_slot) = state.of_slot.get_mut(usize::from(slot)) {
            *of_slot = Some(node);
        }
        drop(state);
        self.waiters.wake(None);
    }

    /// Notes that a server has said that the slot is moving.
    pub(super) fn note_moving(&self, slot: u16, now: Instant) {
        if !self.is_moving(slot, || now) {
            self.waiters.wake(None);
        }
        self.moving.note(&slot, (), now, now + MOVING_FOR);
    }

    /// Whether the slot was said to be moving a short time ago.
    pub(super) fn is_moving(&self, slot: u16, now: impl FnOnce() -> Instant) -> bool {
        self.moving.get(&slot, now).is_some()
    }
}
