//! The types for stores that notify waiters or keep a wait queue.

use std::{pin::Pin, time::Duration};

use tokio::time::Instant;

use crate::types::{
    clock::Moment,
    token::{FencingToken, OwnerToken},
};

/// The future returned by [`Store::hint`](crate::Store::hint) and [`Store::wait_for_change`](crate::Store::wait_for_change).
pub type HintFuture = Pin<Box<dyn Future<Output = Hint> + Send>>;

/// A notification from a store to a waiter.
#[derive(Debug)]
#[non_exhaustive]
pub enum Hint {
    /// The key may be free, so the waiter should retry.
    MayBeFree,
    /// The key has been handed over to the waiter.
    HandedOver(HandOver),
}

/// The wait queue arguments of [`Store::acquire_or_enqueue`](crate::Store::acquire_or_enqueue).
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Enqueue {
    /// When the waiter started waiting. The waiter that has waited longest is served first.
    pub waiting_since: Instant,
    /// Whether the key was just seen to be held, or other calls of this runtime want its permits. Trying a plain
    /// acquire first would then probably be wasted.
    pub contended: bool,
}

impl Enqueue {
    /// Creates the arguments for a waiter that started waiting at `waiting_since`, with `contended` set to
    /// `false`.
    #[must_use]
    pub const fn new(waiting_since: Instant) -> Self {
        Self { waiting_since, contended: false }
    }

    /// Sets whether the key was just seen to be held.
    #[must_use]
    pub const fn contended(mut self, contended: bool) -> Self {
        self.contended = contended;
        self
    }
}

/// The next waiter in the process that is releasing a key. See [`Store::release_and_hand_over`](crate::Store::release_and_hand_over).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NextWaiter {
    /// The waiter's owner token.
    pub owner: OwnerToken,
    /// The TTL that the waiter requests.
    pub ttl: Duration,
    /// Whether the waiter requests a fencing token.
    pub fenced: bool,
    /// When the waiter started waiting. This determines its position among the waiters of all processes.
    pub waiting_since: Instant,
}

impl NextWaiter {
    /// Creates a waiter that requests a lease of `ttl` without a fencing token.
    #[must_use]
    pub const fn new(owner: OwnerToken, ttl: Duration, waiting_since: Instant) -> Self {
        Self { owner, ttl, fenced: false, waiting_since }
    }

    /// Sets whether the waiter requests a fencing token.
    #[must_use]
    pub const fn fenced(mut self, fenced: bool) -> Self {
        self.fenced = fenced;
        self
    }
}

/// A lease that the store granted to a waiter when the previous holder released the key.
#[doc(alias = "handoff")]
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct HandOver {
    /// The fencing token, if one was requested.
    pub fence: Option<FencingToken>,
    /// The zero-based index of the [permit](crate::Key::permits) that the waiter holds.
    pub permit: usize,
    /// The time from which the waiter counts the lease.
    ///
    /// This must be no later than the moment the store started the lease's TTL. Otherwise the waiter could
    /// keep running after the lease has expired. Do not use the time at which the notification arrived,
    /// because notifications can be delayed.
    pub since: Moment,
    /// How long the lease lasts from `since` unless it is renewed.
    pub lasts: Duration,
    /// How long after `since` the store waits for a confirmation before it may pass the key to the next
    /// waiter, or `None` if no confirmation is needed. The waiter confirms with a [renewal](crate::Store::renew).
    pub claim_within: Option<Duration>,
    /// When the previous holder gave up the lease, if that holder was in this process.
    pub(crate) left_at: Option<Moment>,
    /// How many times in a row the lease has passed between tasks of one runtime without going through the
    /// store.
    pub(crate) local_hand_overs: u8,
    /// How many permits were still free at the grant, if the store reported it.
    pub(crate) free_permits: Option<u16>,
}

/// The terms of any grant: its permit, its fencing token and its lease. These are the fields of a [`HandOver`],
/// also if the store has granted the key directly.
pub(crate) type GrantTerms = HandOver;

impl HandOver {
    /// Creates a hand-over without a fencing token, for a lease that expires `lasts` after `since`.
    ///
    /// `since` must be no later than the grant.
    #[must_use]
    pub const fn new(since: Moment, lasts: Duration) -> Self {
        Self {
            fence: None,
            permit: 0,
            since,
            lasts,
            claim_within: None,
            left_at: None,
            local_hand_overs: 0,
            free_permits: None,
        }
    }

    /// Sets how long after `since` the store waits for a [confirmation](Self::claim_within).
    #[must_use]
    pub const fn with_claim_within(mut self, claim_within: Duration) -> Self {
        self.claim_within = Some(claim_within);
        self
    }

    /// Sets the fencing token.
    #[must_use]
    pub const fn with_fence(mut self, fence: Option<FencingToken>) -> Self {
        self.fence = fence;
        self
    }
}
