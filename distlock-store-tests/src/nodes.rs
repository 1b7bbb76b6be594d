//! Checks that a Redlock node issues the proposed fencing token, and that only the holder can raise its
//! counter.

use std::time::Duration;

use distlock_core::{Acquired, FencingToken, Store};

use tokio::time::{Instant, timeout};

use crate::{
    claim::{Keys, TTL, claim, complete},
    owner::Owner,
};

const PROPOSAL: &str = "Issue `proposal`, clamped to within 100 ms of the store's clock, unless the key's \
    fencing counter has already reached that value.";
const RAISE: &str = "Raises the key's fencing counter to `fence`, as a Redlock node.";
const NO_CHANGE: &str = "The future must not complete if the key is already free at the first poll.";
const REJECTS: &str = "Returns `false` and changes nothing if the owner does not hold the key or the counter \
    is already higher.";
const AGAIN: &str =
    "If the owner's `acquire_proposed` is repeated afterwards, it must return the raised token.";

/// Fencing tokens count microseconds.
const SECOND: u64 = 1_000_000;

pub(crate) async fn check(store: &dyn Store) {
    let keys = Keys::new();
    the_proposed_token_is_issued(store, &keys).await;
    only_the_owner_raises_and_never_down(store, &keys).await;
    proposals_far_from_the_clock_are_clamped(store, &keys).await;
    a_free_key_has_no_change_to_wait_for(store, &keys).await;
}

/// Returns a proposal that is slightly ahead of the store's clock, and higher than every token issued so far.
async fn near(store: &dyn Store, keys: &Keys) -> u64 {
    let owner = Owner::new(store, &keys.key("clock"));
    let issued = owner.take_fenced().await;
    owner.assert_release().await;
    issued.value() + SECOND / 20
}

async fn propose(owner: &Owner<'_>, proposal: u64) -> u64 {
    let proposal = FencingToken::new(proposal);
    let acquire = owner.store.acquire_proposed(&owner.key, &owner.token, TTL, proposal);
    match complete("acquire_proposed", acquire).await {
        Acquired::Granted { fence: Some(fence), .. } => fence.value(),
        other => {
            claim(false, PROPOSAL, other);
            unreachable!("`claim` panics")
        }
    }
}

async fn raise(owner: &Owner<'_>, fence: u64) -> bool {
    let raise = owner.store.raise_fence(&owner.key, &owner.token, FencingToken::new(fence));
    complete("raise_fence", raise).await
}

async fn the_proposed_token_is_issued(store: &dyn Store, keys: &Keys) {
    let key = keys.key("proposal");
    let started = Instant::now();
    let proposal = near(store, keys).await;
    let (owner, next) = (Owner::new(store, &key), Owner::new(store, &key));
    let issued = propose(&owner, proposal).await;
    // The proposal starts 50 ms ahead of the store's clock, and the store clamps it once it is 100 ms behind.
    let lateness = started.elapsed().saturating_sub(Duration::from_millis(150));
    let is_proposed = issued >= proposal && Duration::from_micros(issued - proposal) <= lateness;
    claim(is_proposed, PROPOSAL, (proposal, issued));
    let again = propose(&owner, proposal + 1).await;
    claim(
        again == issued,
        "An operation may be sent twice, and the repeat must have no further effect.",
        (issued, again),
    );
    owner.assert_release().await;
    let higher = propose(&next, issued).await;
    claim(higher > issued, PROPOSAL, (issued, higher));
    next.assert_release().await;
}

async fn only_the_owner_raises_and_never_down(store: &dyn Store, keys: &Keys) {
    let key = keys.key("raise");
    let (owner, other, next) = (Owner::new(store, &key), Owner::new(store, &key), Owner::new(store, &key));
    claim(!raise(&owner, near(store, keys).await).await, REJECTS, "the counter of a free key was raised");
    let issued = propose(&owner, near(store, keys).await).await;
    claim(!raise(&other, issued + 1).await, REJECTS, "another owner raised the counter");
    claim(!raise(&owner, issued - 1).await, REJECTS, "the counter was lowered");
    claim(raise(&owner, issued).await, RAISE, "a raise to the issued token returned false");
    claim(raise(&owner, issued + 10).await, RAISE, "a raise by the owner returned false");
    claim(!raise(&owner, issued + 9).await, REJECTS, "the counter was lowered after it was raised");
    let again = propose(&owner, issued).await;
    claim(again == issued + 10, AGAIN, (issued + 10, again));
    owner.assert_release().await;
    claim(!raise(&owner, issued + 20).await, REJECTS, "a former holder raised the counter");
    let higher = propose(&next, issued).await;
    claim(higher > issued + 10, PROPOSAL, (issued + 10, higher));
    next.assert_release().await;
}

async fn proposals_far_from_the_clock_are_clamped(store: &dyn Store, keys: &Keys) {
    let now = near(store, keys).await;
    let owner = Owner::new(store, &keys.key("ahead"));
    let issued = propose(&owner, now + 3600 * SECOND).await;
    claim(issued < now + 60 * SECOND, PROPOSAL, (now + 3600 * SECOND, issued));
    owner.assert_release().await;
    let owner = Owner::new(store, &keys.key("behind"));
    let issued = propose(&owner, now - 3600 * SECOND).await;
    claim(issued > now - 60 * SECOND, PROPOSAL, (now - 3600 * SECOND, issued));
    owner.assert_release().await;
}

/// Otherwise, Redlock waiters would retry in a busy loop for a key that is free on some nodes and held on
/// others.
async fn a_free_key_has_no_change_to_wait_for(store: &dyn Store, keys: &Keys) {
    let key = keys.key("unchanged");
    let hint = timeout(Duration::from_millis(50), store.wait_for_change(&key)).await;
    claim(hint.is_err(), NO_CHANGE, hint);
}
