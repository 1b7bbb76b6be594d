//! Decides when a waiter should send its next request.
//!
//! A release cannot notify another process, so waiters poll. They read their shard without locking it, and only send
//! a request once it would succeed.

use std::{
    ops::ControlFlow::{self, Break, Continue},
    time::{Duration, Instant},
};

use tokio::sync::oneshot;

use super::{directory::shard_of, owner::StoredOwner, state::State, takeover::FIRST_WAITERS};
use crate::types::key::Key;

/// The first waiter polls this many times within the time that the key has been held so far. Polling thus adds a
/// small fraction to each hold, and a key that is held for long costs little.
const POLLS_PER_HOLD: u32 = 16;

const MIN_DELAY: Duration = Duration::from_millis(1);

/// The longest delay of the [`FIRST_WAITERS`]. Each later position adds as much again, because a long queue would use
/// much of a core if all of it polled this fast.
const MAX_DELAY: Duration = Duration::from_millis(80);

/// The delay of an owner that is not in the queue.
const DELAY_WITHOUT_ENTRY: Duration = Duration::from_millis(500);

/// The delay after a failed read. Usually a write has interfered, and otherwise the next request reports the error.
const DELAY_AFTER_FAILURE: Duration = Duration::from_millis(4);

/// Large shards take long to decode, so the delay is at least 100 ms for each megabyte.
const BYTES_PER_MICROSECOND: usize = 10;

/// A pending hint.
pub(super) struct Watch {
    pub(super) shard: u8,
    key: Key,
    owner: StoredOwner,
    wake: oneshot::Sender<()>,
    pub(super) due_at: Instant,
    /// A thread that is awake anyway polls a little early, so that its watches share their wake-ups.
    pub(super) earliest: Instant,
    is_new: bool,
}

impl Watch {
    pub(super) fn new(key: Key, owner: StoredOwner, wake: oneshot::Sender<()>) -> Self {
        let due_at = Instant::now();
        Self { shard: shard_of(&key), key, owner, wake, due_at, earliest: due_at, is_new: true }
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.wake.is_closed()
    }

    /// Wakes the waiter, or returns the watch with its next poll scheduled. `shard` is the state and its size, if
    /// it could be read.
    pub(super) fn poll(self, shard: Option<(&mut State, usize)>) -> Option<Self> {
        let delay = match shard.and_then(|(state, size)| Some((self.check(state)?, size))) {
            // A waiter whose requests fail, as on a full disk, must not spin.
            Some((Break(()), _)) if self.is_new => MIN_DELAY,
            Some((Break(()), _)) => {
                let _ = self.wake.send(());
                return None;
            }
            Some((Continue(delay), size)) => {
                delay.max(Duration::from_micros((size / BYTES_PER_MICROSECOND) as u64))
            }
            None => DELAY_AFTER_FAILURE,
        };
        let now = Instant::now();
        Some(Self { due_at: now + delay, earliest: now + delay * 3 / 4, is_new: false, ..self })
    }

    /// Breaks if the waiter should send a request, and otherwise continues with the delay until the next poll.
    fn check(&self, state: &mut State) -> Option<ControlFlow<(), Duration>> {
        state.remove_dead_ahead_of(&self.key, self.owner).ok()?;
        let granted_at = state.key(&self.key).ok()?.granted_at;
        let held_for = state.now.saturating_duration_since(granted_at);
        let checked = state.with_key(&self.key, |txn| {
            let mut waiters = (1..).zip(txn.entry.queue.waiters());
            // An owner whose entry has expired joins again with its next heartbeat.
            let Some((position, waiter)) = waiters.find(|(_, waiter)| waiter.request.owner == self.owner)
            else {
                return Continue(DELAY_WITHOUT_ENTRY);
            };
            if waiter.must_retry || txn.permit_for(self.owner).is_some() {
                return Break(());
            }
            let delay = (held_for / POLLS_PER_HOLD).max(MIN_DELAY).saturating_mul(position);
            Continue(delay.min(MAX_DELAY * (1 + position.saturating_sub(FIRST_WAITERS.into()))))
        });
        checked.ok()
    }
}
