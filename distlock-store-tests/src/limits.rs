//! Checks the store at the manager's limits: the longest key, and the most concurrent renewals.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use distlock_core::{Acquired, MAX_KEY_BYTES, OwnerToken, Store, StoreFuture};
use tokio::task::JoinSet;

use crate::{
    claim::{Keys, TTL, claim, complete},
    owner::Owner,
};

const ANY_KEY: &str = "It can contain NUL, and have 4,096 bytes plus the namespace.";
const CONCURRENT: &str = "Up to 512 renewals, 128 releases and any number of acquires can be in flight.";

const RENEWALS: usize = 512;
const RELEASES: usize = 128;

pub(crate) async fn check(store: &dyn Store) {
    let keys = Keys::new();
    the_longest_key_is_stored_in_full(store, &keys).await;
    many_renewals_run_at_once(store, &keys).await;
}

/// Returns pseudorandom letters and digits. A database would compress a repetitive key until it fits into an index.
fn incompressible(len: usize) -> String {
    let random = BuildHasherDefault::<DefaultHasher>::default();
    let bytes = (0_u64..).flat_map(|at| random.hash_one(at).to_le_bytes());
    bytes.filter(u8::is_ascii_alphanumeric).map(char::from).take(len).collect()
}

async fn the_longest_key_is_stored_in_full(store: &dyn Store, keys: &Keys) {
    // The keys differ only in their last byte, so a store that truncates them sees one key.
    let start = incompressible(MAX_KEY_BYTES - keys.key("a").name().len());
    let owners = ['a', 'b'].map(|last| Owner::new(store, &keys.key(&format!("{start}{last}"))));
    for owner in &owners {
        let granted = owner.acquire(TTL).await;
        claim(granted == Acquired::granted(None), ANY_KEY, granted);
    }
    for owner in &owners {
        claim(owner.renew(TTL).await, ANY_KEY, "the renewal of the longest key returned false");
        owner.assert_release().await;
        owner.assert_free(ANY_KEY).await;
    }
}

async fn many_renewals_run_at_once(store: &dyn Store, keys: &Keys) {
    let owners: Vec<_> =
        (0..RENEWALS).map(|at| Owner::new(store, &keys.key(&format!("many:{at}")))).collect();
    for owners in owners.chunks(RELEASES) {
        let acquires = owners.iter().map(|owner| store.acquire(&owner.key, &owner.token, TTL, false));
        for (_, granted) in concurrently("a concurrent acquire", acquires).await {
            claim(granted == Acquired::granted(None), CONCURRENT, granted);
        }
    }
    // Some renewals must be denied, so that a store that mixes up its replies fails.
    let is_owner = |at: usize| !at.is_multiple_of(7);
    let renewals = owners.iter().enumerate().map(|(at, owner)| {
        let token = if is_owner(at) { owner.token } else { OwnerToken::random() };
        store.renew(&owner.key, &token, TTL)
    });
    for (at, is_renewed) in concurrently("one of 512 concurrent renewals", renewals).await {
        claim(is_renewed == is_owner(at), CONCURRENT, format!("renewal {at} returned {is_renewed}"));
    }
    for owners in owners.chunks(RELEASES) {
        let releases = owners.iter().map(|owner| store.release(&owner.key, &owner.token));
        for (_, is_released) in concurrently("a concurrent release", releases).await {
            claim(is_released, CONCURRENT, "a release returned false");
        }
    }
}

/// Runs all operations at once, and returns each result with the index of its operation.
fn concurrently<T: Send + 'static>(
    name: &'static str,
    operations: impl Iterator<Item = StoreFuture<T>>,
) -> impl Future<Output = Vec<(usize, T)>> {
    let tasks = operations.enumerate().map(|(at, future)| async move { (at, complete(name, future).await) });
    tasks.collect::<JoinSet<_>>().join_all()
}
