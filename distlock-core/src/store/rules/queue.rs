//! The wait queue of one key.
//!
//! A free permit is *promised* to the first waiter, and nobody behind that waiter can take it. The lease begins
//! when the waiter takes the permit, through its hint or its next request. A release does not grant the lease
//! itself, as it does on Redis: there is no connection whose end would show that a waiter is gone, and the key
//! would stay locked for a whole TTL.

use std::{mem, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, futures::OwnedNotified},
    time::Instant,
};

use super::{leases::FreePermits, owner::Owner};
use crate::{types::key::Key, util::sys::HashMap};

/// How long a waiter stays in the queue after its latest request. Redis skips a waiter after the same time.
pub(in crate::store) const ENTRY_TTL: Duration = Duration::from_millis(3600);

/// What a waiter asks for.
#[derive(Clone, Copy)]
pub(in crate::store) struct Request<O> {
    pub(in crate::store) owner: O,
    pub(in crate::store) ttl: Duration,
    pub(in crate::store) fenced: bool,
    pub(in crate::store) waiting_since: Instant,
}

pub(in crate::store) struct Queue<O> {
    /// The waiters, in the order in which they are served.
    waiters: Vec<Waiter<O>>,
    /// The number of pending hints of each owner, whether it is queued or not.
    listeners: HashMap<O, usize>,
    /// Wakes the pending hints. Created by the first of them.
    changed: Option<Arc<Notify>>,
}

#[derive(Clone)]
pub(in crate::store) struct Waiter<O> {
    pub(in crate::store) request: Request<O>,
    /// How many holders the waiter allows. Callers may disagree on that.
    pub(in crate::store) permits: usize,
    pub(in crate::store) is_reader: bool,
    pub(in crate::store) expires: Instant,
    /// The caller has learned that it is queued, and has not called `hint` since.
    pub(in crate::store) is_about_to_listen: bool,
    /// Whether the waiter's hint should complete even though its turn has not come.
    pub(in crate::store) must_retry: bool,
}

impl<O: Owner> Waiter<O> {
    /// Whether a caller is waiting behind this entry right now. Any other entry keeps its place, but blocks
    /// nobody: its call was cancelled and may never run its cleanup, or a wrapper hides the queue from the caller.
    fn is_active(&self, listeners: &HashMap<O, usize>) -> bool {
        self.is_about_to_listen || listeners.contains_key(&self.request.owner)
    }
}

impl<O: Owner> Queue<O> {
    /// Creates a queue of `waiters`, which are in the order in which they are served.
    pub(in crate::store) fn of(waiters: Vec<Waiter<O>>) -> Self {
        Self { waiters, listeners: HashMap::default(), changed: None }
    }

    pub(in crate::store) fn waiters(&self) -> &[Waiter<O>] {
        &self.waiters
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.listeners.is_empty()
    }

    /// Returns how many owners are waiting, in the queue or just for a hint.
    pub(in crate::store) fn waiting(&self) -> usize {
        let is_only_queued = |waiter: &&Waiter<O>| {
            waiter.is_about_to_listen && !self.listeners.contains_key(&waiter.request.owner)
        };
        self.listeners.len() + self.waiters.iter().filter(is_only_queued).count()
    }

    pub(in crate::store) fn get(&self, owner: &O) -> Option<&Waiter<O>> {
        self.waiters.iter().find(|waiter| waiter.request.owner == *owner)
    }

    fn get_mut(&mut self, owner: &O) -> Option<&mut Waiter<O>> {
        self.waiters.iter_mut().find(|waiter| waiter.request.owner == *owner)
    }

    /// Inserts a waiter behind all that have waited at least as long, or refreshes its existing entry.
    pub(in crate::store) fn join(&mut self, request: Request<O>, key: &Key, now: Instant) {
        let expires = now + ENTRY_TTL;
        if let Some(waiter) = self.get_mut(&request.owner) {
            waiter.expires = expires;
            return;
        }
        let index =
            self.waiters.partition_point(|other| other.request.waiting_since <= request.waiting_since);
        self.waiters.insert(
            index,
            Waiter {
                request,
                permits: key.permits(),
                is_reader: key.is_shared(),
                expires,
                is_about_to_listen: false,
                must_retry: false,
            },
        );
    }

    /// Removes the owner's entry. Returns whether there was one.
    pub(in crate::store) fn leave(&mut self, owner: &O) -> bool {
        self.waiters.extract_if(.., |waiter| waiter.request.owner == *owner).count() > 0
    }

    #[cfg(feature = "testing")]
    pub(in crate::store) fn clear(&mut self) {
        self.waiters.clear();
    }

    /// Records that the caller knows of the owner's entry. Returns whether there is one.
    pub(in crate::store) fn acknowledge(&mut self, owner: &O) -> bool {
        let Some(waiter) = self.get_mut(owner) else { return false };
        waiter.is_about_to_listen = true;
        true
    }

    pub(in crate::store) fn start_listening(&mut self, owner: O) {
        *self.listeners.entry(owner).or_default() += 1;
        if let Some(waiter) = self.get_mut(&owner) {
            waiter.is_about_to_listen = false;
        }
    }

    pub(in crate::store) fn stop_listening(&mut self, owner: &O) {
        match self.listeners.get_mut(owner) {
            Some(hints) if *hints > 1 => *hints -= 1,
            _ => {
                self.listeners.remove(owner);
            }
        }
    }

    /// Returns the `free` permits that are not promised to waiters ahead of `owner`. An owner that is not
    /// queued is behind all waiters.
    pub(in crate::store) fn available_to<'a>(
        &self,
        owner: &O,
        mut free: FreePermits<'a, O>,
    ) -> FreePermits<'a, O> {
        for waiter in self.waiters.iter().take_while(|waiter| waiter.request.owner != *owner) {
            if waiter.is_active(&self.listeners) {
                free.promise(waiter.permits);
            }
        }
        free
    }

    /// Returns whether a waiter that is not a reader is ahead of `owner`.
    pub(in crate::store) fn has_writer_ahead_of(&self, owner: &O) -> bool {
        let mut ahead = self.waiters.iter().take_while(|waiter| waiter.request.owner != *owner);
        ahead.any(|waiter| !waiter.is_reader && waiter.is_active(&self.listeners))
    }

    /// Returns the waiter that is served next.
    pub(in crate::store) fn first(&self) -> Option<&Waiter<O>> {
        self.waiters.iter().find(|waiter| waiter.is_active(&self.listeners))
    }

    /// Removes the entries that have expired. A waiter that is promised a permit has at most its TTL to take it, so a
    /// stalled waiter blocks the key no longer than its lease would, unless a live waiter may need longer to notice.
    pub(in crate::store) fn expire(&mut self, mut free: FreePermits<O>, now: Instant) {
        self.waiters.retain(|waiter| waiter.expires > now);
        for waiter in &mut self.waiters {
            if free.first(waiter.permits).is_some() && waiter.is_active(&self.listeners) {
                free.promise(waiter.permits);
                waiter.expires = waiter.expires.min(now + waiter.request.ttl.max(O::TIME_TO_NOTICE));
            }
        }
    }

    /// Returns when the next entry expires.
    pub(in crate::store) fn next_expiry(&self) -> Option<Instant> {
        self.waiters.iter().map(|waiter| waiter.expires).min()
    }

    /// Returns a future that completes at the next [`wake`](Self::wake), even one before its first poll.
    pub(in crate::store) fn next_change(&mut self) -> OwnedNotified {
        Arc::clone(self.changed.get_or_insert_default()).notified_owned()
    }

    /// Completes every waiter's hint, so that it sends its request again. The waiters keep their positions.
    pub(in crate::store) fn make_all_retry(&mut self) {
        for waiter in &mut self.waiters {
            waiter.must_retry = true;
        }
        self.wake();
    }

    /// Returns true once after each [`make_all_retry`](Self::make_all_retry) that found the owner queued.
    pub(in crate::store) fn take_must_retry(&mut self, owner: &O) -> bool {
        self.get_mut(owner).is_some_and(|waiter| mem::take(&mut waiter.must_retry))
    }

    /// Makes every pending hint check the key again.
    pub(in crate::store) fn wake(&mut self) {
        if let Some(changed) = self.changed.take() {
            changed.notify_waiters();
        }
    }
}
