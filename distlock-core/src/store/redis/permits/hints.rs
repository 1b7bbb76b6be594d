//! What a store remembers about semaphores, to choose the cheapest request. The server still decides every grant.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    store::{
        cache::{SweptMap, TtlCache},
        redis::keys::KEY_PERMITS,
    },
    types::{key::Key, token::OwnerToken},
    util::{sync::Mutex, sys},
};

/// How many permits one request tries. If half of the permits are in use, one request in 16 misses with all four.
const GUESSES: usize = 4;

/// How long an owner is remembered after its latest request, in addition to its TTL. A live waiter repeats its
/// request much sooner.
const OWNER_MARGIN: Duration = Duration::from_secs(60);

/// How long the permits that this store has used lately are remembered.
const RECENT_TTL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(in crate::store::redis) struct PermitHints {
    /// The owners that have requested a permit and not released it yet, and when to forget each. A [`TtlCache`]
    /// would not do, because a forgotten owner can take a second permit.
    owners: Mutex<SweptMap<OwnerToken, (OwnerStage, Instant)>>,
    /// For each key, the permit that was released last and whether its lease was long, until a guess has used it.
    released: TtlCache<Key, (usize, bool)>,
    /// For each key, the permit that was granted last.
    granted: TtlCache<Key, usize>,
}

/// What is known about an owner's permit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::store::redis) enum OwnerStage {
    /// The owner's first request is in progress, so it has no permit from an earlier one.
    FirstRequest,
    /// The owner may hold any permit.
    Unknown,
    Holds(usize),
}

impl PermitHints {
    /// Records that the owner is about to send a request. Returns whether it is the owner's first one.
    pub(in crate::store::redis) fn before_request(&self, owner: OwnerToken, ttl: Duration) -> bool {
        let (now, mut owners) = (Instant::now(), self.owners.lock());
        let is_first = !owners.values.contains_key(&owner);
        let stage = if is_first { OwnerStage::FirstRequest } else { OwnerStage::Unknown };
        owners.insert(owner, (stage, now + ttl + OWNER_MARGIN), |(_, until)| *until <= now);
        is_first
    }

    pub(in crate::store::redis) fn is_in_first_request(&self, owner: &OwnerToken) -> bool {
        self.owners.lock().values.get(owner).is_some_and(|(stage, _)| *stage == OwnerStage::FirstRequest)
    }

    pub(in crate::store::redis) fn on_granted(&self, key: &Key, owner: &OwnerToken, permit: usize) {
        if let Some((stage, _)) = self.owners.lock().values.get_mut(owner) {
            *stage = OwnerStage::Holds(permit);
        }
        if key.permits() <= KEY_PERMITS {
            let now = Instant::now();
            self.granted.insert(key, permit, now, now + RECENT_TTL);
        }
    }

    /// Forgets an owner that holds nothing or is being released, and returns what was known about it.
    pub(in crate::store::redis) fn forget(&self, owner: &OwnerToken) -> Option<OwnerStage> {
        self.owners.lock().values.remove(owner).map(|(stage, _)| stage)
    }

    /// Records that the permit which the key specifies was released.
    pub(in crate::store::redis) fn on_released(&self, key: &Key, was_long: bool) {
        if key.permits() <= KEY_PERMITS {
            let now = Instant::now();
            self.released.insert(key, (key.permit(), was_long), now, now + RECENT_TTL);
        }
    }

    /// Returns a few different permits, starting with those that are most likely to be free.
    pub(in crate::store::redis) fn guesses(&self, key: &Key) -> Vec<usize> {
        let permits = key.permits();
        if permits <= GUESSES {
            return (0..permits).collect();
        }
        let released = self.released.get(key, Instant::now);
        self.released.remove(key);
        let after_granted = self.granted.get(key, Instant::now).map(|permit| permit + 1);
        // Long leases keep a key from looking idle, so a lone holder would never return to permit 0, which is the
        // one that `inspect` shows. They are also rare enough to pay for another guess.
        let mut guesses = Vec::from_iter(released.filter(|(_, was_long)| *was_long).map(|_| 0));
        let count = guesses.len() + GUESSES;
        let mut likely = released.map(|(permit, _)| permit).into_iter().chain(after_granted);
        while guesses.len() < count {
            let mut permit = likely.next().unwrap_or_else(|| random_below(permits)) % permits;
            while guesses.contains(&permit) {
                permit = (permit + 1) % permits;
            }
            guesses.push(permit);
        }
        guesses
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "the limit is at most 64, and the fraction is between 0 and 1"
)]
fn random_below(limit: usize) -> usize {
    (sys::fraction() * limit as f64) as usize
}
