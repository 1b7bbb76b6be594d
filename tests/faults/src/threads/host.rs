//! The core's source of randomness, time and connections. A *lane* is one runtime of one process.

use std::{cell::RefCell, collections::BTreeMap, task::Waker, time::Duration};

use distlock_core::simulation::{Connecting, Stream, World};

use super::{
    network::{self, Socket},
    scheduler,
};
use crate::chance::Chance;

thread_local! {
    /// The lanes of a process that has exited. Their tasks are never polled again.
    static EXITED: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
}

/// Ends the process that has these lanes, without running any destructors.
pub(super) fn exit(lanes: &[u64]) {
    EXITED.with_borrow_mut(|exited| exited.extend(lanes));
    network::close(lanes);
}

pub(super) struct Host {
    chance: RefCell<Chance>,
    /// The lane that each thread is in, or 0 between polls.
    lanes: RefCell<BTreeMap<usize, u64>>,
}

impl Host {
    pub(super) fn new(seed: u64) -> Self {
        EXITED.take();
        Self { chance: RefCell::new(Chance::new(seed, 3)), lanes: RefCell::default() }
    }

    fn replace_lane(&self, lane: u64) -> u64 {
        self.lanes.borrow_mut().insert(scheduler::current(), lane).unwrap_or(0)
    }
}

impl World for Host {
    fn fill_random(&self, bytes: &mut [u8]) {
        self.chance.borrow_mut().fill(bytes);
    }

    fn fraction(&self) -> f64 {
        self.chance.borrow_mut().fraction()
    }

    /// The core only uses this ID to detect a fork, because each manager has its own label.
    fn process_id(&self) -> u32 {
        1
    }

    fn parent(&self) -> Option<u32> {
        None
    }

    fn suspended(&self) -> Duration {
        Duration::ZERO
    }

    fn wall_clock(&self) -> u64 {
        network::wall_clock()
    }

    fn lane(&self) -> u64 {
        self.lanes.borrow().get(&scheduler::current()).copied().unwrap_or(0)
    }

    fn enter(&self, lane: u64, _: &Waker) -> Option<u64> {
        EXITED.with_borrow(|exited| !exited.contains(&lane)).then(|| self.replace_lane(lane))
    }

    fn enter_to_drop(&self, lane: u64) -> u64 {
        self.replace_lane(lane)
    }

    fn leave(&self, before: u64) {
        self.replace_lane(before);
    }

    fn stream_to(&self, _: &str) -> Connecting {
        let socket = Socket::connect(self.lane());
        Box::pin(async move { Ok(Box::new(socket) as Box<dyn Stream>) })
    }
}
