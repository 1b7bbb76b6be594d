//! A test client that waits for a key through one of the two store handles.

use std::{fmt::Debug, time::Duration};

use distlock_core::{Acquired, Enqueue, FencingToken, HandOver, Hint, Key, NextWaiter, OwnerToken, Store};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    claim::{TTL, claim, complete},
    owner::Owner,
};

pub(crate) const ENQUEUES: &str =
    "A store with wait queues adds the owner to the key's queue if it does not grant the key.";
pub(crate) const QUEUED: &str = "Returns whether an owner that got `Busy` is in a wait queue.";
pub(crate) const HANDS_OVER: &str = "A store with wait queues grants the key to the longest-waiting owner in \
    any process, and notifies that owner through `hint`.";
pub(crate) const LONGEST: &str = "The waiter that has waited longest is served first.";
pub(crate) const INCREASES: &str = "A number that increases with every fenced grant of a key, so that a \
    resource can reject writes from stale holders.";
const LASTS: &str = "How long the lease lasts from `since` unless it is renewed.";
const FENCE: &str = "The fencing token, if one was requested.";
pub(crate) const RENEW: &str = "Sets the owner's lease to expire `ttl` from now.";

/// How long a waiter waits for its turn. This is well below [`TTL`], so that an expiry cannot pass for a handoff.
const HINT_TIMEOUT: Duration = Duration::from_secs(5);

/// How a store may give the key to the next waiter.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Serving {
    /// The store must grant the key, and send `Hint::HandedOver`.
    HandOver,
    /// The store may also send `Hint::MayBeFree`, and grant the waiter's next request.
    HandOverOrWake,
}

impl Serving {
    /// Returns the rule that a store violates if it serves the wrong waiter, or none.
    pub(crate) fn rule(self) -> &'static str {
        match self {
            Self::HandOver => HANDS_OVER,
            Self::HandOverOrWake => LONGEST,
        }
    }
}

/// An owner that waits in a key's queue.
pub(crate) struct Waiter<'a> {
    pub(crate) owner: Owner<'a>,
    name: &'static str,
    since: Instant,
    ttl: Duration,
    fenced: bool,
    serving: Serving,
}

impl<'a> Waiter<'a> {
    /// Creates a waiter whose wait starts now. `name` appears in failure messages.
    pub(crate) fn new(name: &'static str, store: &'a dyn Store, key: &Key, serving: Serving) -> Self {
        Self { owner: Owner::new(store, key), name, since: Instant::now(), ttl: TTL, fenced: false, serving }
    }

    /// Moves the start of the wait into the past.
    pub(crate) fn backdated(self, by: Duration) -> Self {
        Self { since: self.since - by, ..self }
    }

    pub(crate) fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    pub(crate) fn fenced(self) -> Self {
        Self { fenced: true, ..self }
    }

    fn token(&self) -> &OwnerToken {
        &self.owner.token
    }

    /// Makes one acquire attempt, for a key that is known to be contended.
    pub(crate) async fn attempt(&self) -> Acquired {
        self.attempt_with(Enqueue::new(self.since).contended(true)).await
    }

    pub(crate) async fn attempt_with(&self, enqueue: Enqueue) -> Acquired {
        let Owner { store, key, token } = &self.owner;
        let attempt = store.acquire_or_enqueue(key, token, self.ttl, self.fenced, enqueue);
        complete("acquire_or_enqueue", attempt).await
    }

    /// Tries to acquire a held key, and asserts that the waiter is queued.
    pub(crate) async fn join(&self) {
        let denied = self.attempt().await;
        self.claim(matches!(denied, Acquired::Busy { .. }), ENQUEUES, denied);
        self.claim(self.is_queued(), QUEUED, "`is_queued` is false after a `Busy` result");
    }

    pub(crate) fn is_queued(&self) -> bool {
        self.owner.store.is_queued(self.token())
    }

    /// Registers for handoff notifications without sending an acquire request.
    pub(crate) fn register(&self) -> bool {
        self.owner.store.register_waiter(&self.owner.key, self.token())
    }

    /// Describes this waiter for `release_and_hand_over`.
    pub(crate) fn as_next(&self) -> NextWaiter {
        NextWaiter::new(*self.token(), self.ttl, self.since).fenced(self.fenced)
    }

    /// Follows the store's hints until the waiter holds the key, and returns its fencing token. Panics if that
    /// takes longer than [`HINT_TIMEOUT`].
    pub(crate) async fn await_turn(&self) -> Option<FencingToken> {
        let end = Instant::now() + HINT_TIMEOUT;
        while Instant::now() < end {
            match timeout_at(end, self.owner.store.hint(&self.owner.key, self.token())).await {
                Ok(Hint::HandedOver(lease)) => {
                    self.check_lease(&lease);
                    return lease.fence;
                }
                Ok(_) if self.serving == Serving::HandOverOrWake => {
                    if let Acquired::Granted { fence, .. } = self.attempt().await {
                        self.claim(fence.is_some() == self.fenced, FENCE, fence);
                        return fence;
                    }
                }
                _ => {}
            }
            // Hints may be spurious. Sleep to avoid a busy loop if the store sends many.
            sleep(Duration::from_millis(5)).await;
        }
        let missing = match self.serving {
            Serving::HandOver => "`Hint::HandedOver`",
            Serving::HandOverOrWake => "hint that led to a grant",
        };
        self.claim(false, self.serving.rule(), format!("no {missing} within {HINT_TIMEOUT:?}"));
        unreachable!("`claim` panics")
    }

    /// Asserts that the waiter cannot take a released key from an earlier waiter. A handoff never leaves the
    /// key free, so this only applies to a store that may wake its waiters.
    pub(crate) async fn assert_cannot_overtake(&self) {
        if self.serving == Serving::HandOverOrWake {
            let denied = self.attempt().await;
            self.claim(matches!(denied, Acquired::Busy { .. }), LONGEST, denied);
        }
    }

    /// Asserts that the waiter gets no handoff notification, and does not hold the key.
    pub(crate) async fn assert_not_served(&self) {
        let hint = self.owner.store.hint(&self.owner.key, self.token());
        let hint = timeout(Duration::from_millis(50), hint).await;
        self.claim(!matches!(hint, Ok(Hint::HandedOver(_))), self.serving.rule(), hint);
        let renewed = self.owner.renew(self.ttl).await;
        self.claim(!renewed, self.serving.rule(), "the owner holds the key");
        // A store may treat the dropped hint as a sign that the waiter is gone, until its next request.
        if self.serving == Serving::HandOverOrWake && self.is_queued() {
            self.join().await;
        }
    }

    /// Waits for the key, then renews the lease, as a real waiter must. Returns the fencing token.
    pub(crate) async fn assert_served(&self) -> Option<FencingToken> {
        let fence = self.await_turn().await;
        self.claim(self.owner.renew(self.ttl).await, RENEW, "renewing the lease failed after the grant");
        let remaining = self.owner.remaining().await;
        self.claim(remaining > self.ttl / 2 && remaining <= self.ttl, RENEW, remaining);
        self.claim(!self.is_queued(), QUEUED, "`is_queued` is true for an owner that holds the key");
        fence
    }

    /// Waits for the key, and asserts that its fencing token is higher than `last`.
    pub(crate) async fn assert_served_above(&self, last: FencingToken) -> FencingToken {
        let fence = self.assert_served().await;
        self.claim(fence > Some(last), INCREASES, (last, fence));
        fence.unwrap_or(last)
    }

    fn check_lease(&self, lease: &HandOver) {
        self.claim(!lease.lasts.is_zero() && lease.lasts <= self.ttl, LASTS, lease);
        self.claim(lease.fence.is_some() == self.fenced, FENCE, lease);
    }

    #[track_caller]
    pub(crate) fn claim(&self, holds: bool, sentence: &str, seen: impl Debug) {
        claim(holds, sentence, (self.name, seen));
    }
}
