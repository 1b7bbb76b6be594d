//! Checks read-write locks: readers hold a key together, and exclude writers.

use std::time::Duration;

use distlock_core::{Acquired, HolderKind, Key, Store};
use tokio::time::sleep;

use crate::{
    claim::{Keys, TTL, claim, complete},
    owner::Owner,
    waiter::{Serving, Waiter},
};

const SHARES: &str = "Whether the store supports read-write locks, where any number of owners hold a shared \
    key together.";
const EXCLUDES: &str = "Readers exclude the holder of permit 0, and each reader has a separate lease.";
const IN_ORDER: &str = "A reader must not overtake a writer that has waited longer.";
const ONE_HOLDER: &str = "While readers hold a key, `inspect` and `list` report them as one holder, and \
    breaking that holder ends all of their leases.";

const SHORT_TTL: Duration = Duration::from_millis(100);

pub(crate) async fn check(store: &dyn Store) {
    claim(store.capabilities().shared, SHARES, "the capability is not set");
    let keys = Keys::new();
    readers_and_writers_exclude_each_other(store, &keys.key("exclusion")).await;
    each_lease_expires_separately(store, &keys.key("expiry")).await;
    a_reader_stays_behind_a_waiting_writer(store, &keys.key("order")).await;
    readers_are_one_holder(store, &keys.key("holder")).await;
}

async fn readers_and_writers_exclude_each_other(store: &dyn Store, key: &Key) {
    let writer = Owner::new(store, key);
    let (first, second) = (read(store, key, TTL).await, read(store, key, TTL).await);
    let retried = first.acquire(TTL).await;
    claim(matches!(retried, Acquired::Granted { .. }), SHARES, retried);
    assert_busy(&writer, EXCLUDES).await;
    first.assert_release().await;
    claim(!first.renew(TTL).await, EXCLUDES, "a reader renewed after its release");
    claim(!first.release().await, EXCLUDES, "a reader released twice");
    assert_busy(&writer, EXCLUDES).await;
    claim(second.renew(TTL).await, EXCLUDES, "a release ended another reader's lease");
    second.assert_release().await;
    writer.take(TTL).await;
    assert_busy(&reader(store, key), EXCLUDES).await;
    writer.assert_release().await;
}

async fn each_lease_expires_separately(store: &dyn Store, key: &Key) {
    let (long, short) = (read(store, key, TTL).await, read(store, key, SHORT_TTL).await);
    sleep(SHORT_TTL * 2).await;
    claim(!short.renew(TTL).await, EXCLUDES, "a reader renewed after its lease had expired");
    claim(long.renew(TTL).await, EXCLUDES, "a lease expired with another reader's lease");
    read(store, key, SHORT_TTL).await;
    long.assert_release().await;
    sleep(SHORT_TTL * 2).await;
    long.assert_free(EXCLUDES).await;
}

async fn a_reader_stays_behind_a_waiting_writer(store: &dyn Store, key: &Key) {
    let first = read(store, key, TTL).await;
    let writer = Waiter::new("the writer", store, key, Serving::HandOverOrWake);
    writer.join().await;
    assert_busy(&reader(store, key), IN_ORDER).await;
    // This ends the writer's wait.
    writer.owner.release().await;
    read(store, key, TTL).await.assert_release().await;
    first.assert_release().await;
}

async fn readers_are_one_holder(store: &dyn Store, key: &Key) {
    let observer = Owner::new(store, key);
    let first = read(store, key, TTL).await;
    let id = observer.holder().await.and_then(|holder| holder.id());
    let others = [read(store, key, TTL).await, read(store, key, TTL).await];
    first.assert_release().await;

    let mut seen: Vec<_> = observer.holder().await.into_iter().collect();
    let mut pages = store.list("lock", key.name());
    while let Some(page) = complete("list", Box::pin(async { pages.next_page().await })).await {
        seen.extend(page);
    }
    claim(id.is_some() && seen.len() == 2, ONE_HOLDER, &seen);
    for holder in &seen {
        let is_count_right = holder.readers.is_none_or(|count| count == 2);
        claim(holder.kind == HolderKind::Shared && holder.id() == id && is_count_right, ONE_HOLDER, holder);
    }

    let is_broken = complete("break_lock", store.break_lock(key, id.expect("checked earlier"))).await;
    claim(is_broken, ONE_HOLDER, "`break_lock` returned false");
    observer.assert_free(ONE_HOLDER).await;
    let newcomer = read(store, key, TTL).await;
    for broken in &others {
        claim(!broken.renew(TTL).await, ONE_HOLDER, "a reader renewed after the break");
    }
    newcomer.assert_release().await;
}

fn reader<'a>(store: &'a dyn Store, key: &Key) -> Owner<'a> {
    Owner::new(store, &key.clone().with_shared(true))
}

/// Acquires the key for a new reader, and asserts that it is granted.
async fn read<'a>(store: &'a dyn Store, key: &Key, ttl: Duration) -> Owner<'a> {
    let owner = reader(store, key);
    let acquired = owner.acquire(ttl).await;
    claim(matches!(acquired, Acquired::Granted { .. }), SHARES, acquired);
    owner
}

async fn assert_busy(owner: &Owner<'_>, sentence: &str) {
    let acquired = owner.acquire(TTL).await;
    claim(matches!(acquired, Acquired::Busy { .. }), sentence, acquired);
}
