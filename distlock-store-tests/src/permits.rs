//! Checks semaphores: a key admits one holder per permit, and each holder has a different permit.

use std::time::Duration;

use distlock_core::{Acquired, Holder, Store};

use crate::{
    claim::{Keys, TTL, claim, complete},
    owner::Owner,
};

const GRANTS: &str =
    "Whether the store supports semaphores, where a key has up to `Key::permits` concurrent holders.";
const WHICH: &str = "The zero-based index of the permit that the owner holds.";
const WITHOUT: &str = "A release may lack that index, if the response to the acquire was lost.";
const FINDS_OWNER: &str =
    "Releases and acquires must therefore look for the owner among all holders of the key.";
const LARGEST: &str = "The largest semaphore that the store supports, if `permits` is set.";
const ALL: &str = "Returns the holders of all of the key's permits, ordered by permit number.";

/// The size of the large semaphore, if the store supports it. The numbers of its permits do not fit in a byte.
const LARGE: usize = 300;

pub(crate) async fn check(store: &dyn Store) {
    let capabilities = store.capabilities();
    claim(capabilities.permits, GRANTS, "the capability is not set");
    small_semaphore(store).await;
    large_semaphore(store, capabilities.max_permits.min(LARGE)).await;
}

async fn small_semaphore(store: &dyn Store) {
    let key = Keys::new().key("permits").with_permits(3);
    let owners: Vec<_> = (0..3).map(|_| Owner::new(store, &key)).collect();
    let mut held = Vec::new();
    for owner in &owners {
        let permit = permit_of(owner).await;
        claim(permit < 3 && !held.contains(&permit), WHICH, (permit, &held));
        held.push(permit);
    }
    let late = Owner::new(store, &key);
    let denied = late.acquire(TTL).await;
    claim(matches!(denied, Acquired::Busy { .. }), GRANTS, denied);
    // The same owners, with keys that specify their permits.
    let holders: Vec<_> = owners
        .iter()
        .zip(&held)
        .map(|(owner, permit)| Owner { key: key.at_permit(*permit), ..owner.clone() })
        .collect();
    for (holder, permit) in holders.iter().zip(&held) {
        claim(permit_of(holder).await == *permit, FINDS_OWNER, "a retried acquire got a different permit");
        claim(
            holder.renew(TTL).await,
            "For a renewal, `Key::permit` is the index of the owner's permit.",
            "returned false",
        );
        let seen = complete("inspect", store.inspect(&holder.key)).await;
        let label = seen.as_ref().map(|holder| (holder.permit, holder.id()));
        let expected = Holder::new(key.name(), &holder.token);
        claim(
            label == Some((*permit, expected.id())),
            "Returns the key's holder, or `None` if the key is free.",
            seen,
        );
    }
    claim(owners[1].release().await, WITHOUT, "returned false, although the owner holds a permit");
    claim(!owners[1].release().await, FINDS_OWNER, "returned true, although the owner holds no permit");
    let permit = permit_of(&late).await;
    claim(permit == held[1], GRANTS, permit);
    late.assert_release().await;
    holders[0].assert_release().await;
    holders[2].assert_release().await;
    for holder in &holders {
        holder.assert_free("Releases the owner's lease.").await;
    }
}

async fn large_semaphore(store: &dyn Store, permits: usize) {
    // A slow store takes a while to grant this many permits one by one.
    let (key, ttl) = (Keys::new().key("many-permits").with_permits(permits), TTL * 10);
    let mut holders = Vec::new();
    for _ in 0..permits {
        let owner = Owner::new(store, &key);
        match owner.acquire(ttl).await {
            Acquired::Granted { permit, .. } => {
                holders.push((permit, Owner { key: key.at_permit(permit), ..owner }));
            }
            other => claim(false, LARGEST, (holders.len(), other)),
        }
    }
    holders.sort_by_key(|(permit, _)| *permit);
    let (numbers, holders): (Vec<_>, Vec<_>) = holders.into_iter().unzip();
    claim(numbers.iter().copied().eq(0..permits), WHICH, &numbers);
    for limit in [permits, permits / 2] {
        let denied = Owner::new(store, &key.clone().with_permits(limit)).acquire(TTL).await;
        claim(matches!(denied, Acquired::Busy { .. }), GRANTS, (limit, denied));
    }
    let seen = complete("inspect_all", store.inspect_all(&key)).await;
    let expected =
        holders.iter().map(|holder| (holder.key.permit(), Holder::new(key.name(), &holder.token).id()));
    claim(seen.iter().map(|holder| (holder.permit, holder.id())).eq(expected), ALL, &seen);

    // The highest permit passes from one owner to the next in each way that a lease can end.
    let highest = permits - 1;
    let first = Owner { key: key.clone(), ..holders[highest].clone() };
    claim(permit_of(&first).await == highest, FINDS_OWNER, "a retried acquire got a different permit");
    claim(first.release().await, WITHOUT, "returned false, although the owner holds a permit");
    let second = Owner::new(store, &key);
    claim(permit_of(&second).await == highest, GRANTS, "the released permit was not granted");
    let brief = Duration::from_millis(20);
    let is_kept = complete("keep_taken", store.keep_taken(&holders[highest].key, &second.token, brief)).await;
    claim(is_kept, "Ends the owner's lease, but keeps the key locked for `rest`.", "returned false");
    tokio::time::sleep(brief * 5).await;
    let third = Owner::new(store, &key);
    claim(permit_of(&third).await == highest, GRANTS, "the expired permit was not granted");
    // This lease has the short TTL, so it could expire while a slow store releases the others.
    third.assert_release().await;

    for holder in &holders[..highest] {
        holder.assert_release().await;
    }
    let seen = complete("inspect_all", store.inspect_all(&key)).await;
    claim(seen.is_empty(), ALL, seen);
}

/// Acquires a permit, asserts that it is granted, and returns its number.
async fn permit_of(owner: &Owner<'_>) -> usize {
    match owner.acquire(TTL).await {
        Acquired::Granted { permit, .. } => permit,
        other => {
            claim(false, GRANTS, other);
            unreachable!("`claim` panics")
        }
    }
}
