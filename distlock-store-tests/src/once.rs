//! Checks completion records (`mark_done`, `mark_done_late`, `done` and `forget`).

use std::time::Duration;

use distlock_core::{Acquired, Done, Holder, HolderId, HolderKind, Store};
use tokio::time::sleep;

use crate::{
    claim::{Keys, TTL, claim, complete},
    owner::Owner,
};

const RECORDS: &str = "Stores a completion record with `result` that expires after `lasts`, and renews the \
    owner's lease for `ttl`.";
const REJECTS: &str = "Returns `false` and changes nothing if the owner does not hold the key.";
const FREE: &str = "The record must not prevent the key from being acquired.";
const DELETES: &str =
    "If the id belongs to the key's completion record, deletes the record and returns `true`.";
const FORGETS: &str = "Deletes the key's completion record if the record has this id, and leaves the key's \
    lease alone.";
const KEEPS: &str = "Returns `false` and changes nothing if there is no record with this id.";
const LATE: &str = "Stores a completion record whoever holds the key, and changes no lease.";
const FIRST: &str = "Returns `false` and changes nothing if the key has another owner's record.";
const RESENT: &str = "If it has this owner's record, returns `true` once that record is durable.";

pub(crate) async fn check(store: &dyn Store) {
    let keys = Keys::new();
    the_holder_records_completion(store, &keys).await;
    a_completion_record_expires(store, &keys).await;
    break_lock_deletes_a_completion_record(store, &keys).await;
    forget_deletes_only_the_given_record(store, &keys).await;
    if has_late_records(store, &keys).await {
        a_late_record_needs_no_lease(store, &keys).await;
        a_late_record_only_replaces_an_expired_one(store, &keys).await;
    }
}

/// The manager stores no late record for a grant of PostgreSQL, whose work may have been lost together with its lease.
async fn has_late_records(store: &dyn Store, keys: &Keys) -> bool {
    let owner = Owner::new(store, &keys.key("kind of grant"));
    let acquired = owner.acquire(TTL).await;
    owner.assert_release().await;
    !matches!(acquired, Acquired::Granted { grant: Some(_), .. })
}

async fn mark_late(owner: &Owner<'_>, lasts: Duration, result: &str) -> bool {
    let mark = owner.store.mark_done_late(&owner.key, &owner.token, TTL, lasts, result);
    complete("mark_done_late", mark).await
}

async fn mark(owner: &Owner<'_>, lasts: Duration, result: &str) -> bool {
    let mark = owner.store.mark_done(&owner.key, &owner.token, TTL, lasts, result);
    complete("mark_done", mark).await
}

async fn done(owner: &Owner<'_>) -> Option<Done> {
    complete("done", owner.store.done(&owner.key)).await
}

fn id_of_work(owner: &Owner<'_>) -> Option<HolderId> {
    Done::new(Holder::new(owner.key.name(), &owner.token), None, String::new()).holder.id()
}

/// Asserts that the key has this owner's record, which was stored for twice the TTL.
async fn assert_recorded(owner: &Owner<'_>, result: &str, sentence: &str) {
    let seen = done(owner).await;
    let is_recorded = |done: &Done| {
        let rest = done.holder.remaining.is_some_and(|rest| rest > TTL && rest <= 2 * TTL);
        rest && done.result == result && done.holder.id() == id_of_work(owner)
    };
    claim(seen.as_ref().is_some_and(is_recorded), sentence, &seen);
}

async fn the_holder_records_completion(store: &dyn Store, keys: &Keys) {
    let key = keys.key("done");
    let (owner, other) = (Owner::new(store, &key), Owner::new(store, &key));
    claim(!mark(&owner, TTL, "").await, REJECTS, "returned true, although the key is free");
    owner.take(TTL / 2).await;
    claim(!mark(&other, TTL, "").await, REJECTS, "returned true for another owner");
    claim(done(&owner).await.is_none(), REJECTS, "a completion record was stored");
    let result = "{\"a\": 1}\n\u{e9}";
    for _ in 0..2 {
        claim(mark(&owner, 2 * TTL, result).await, RECORDS, "returned false");
    }
    let remaining = owner.remaining().await;
    claim(remaining > TTL / 2, RECORDS, remaining);
    assert_recorded(&owner, result, RECORDS).await;
    owner.assert_release().await;
    other.take(TTL).await;
    other.assert_release().await;
    claim(done(&owner).await.is_some(), FREE, "the completion record is gone");
    let holder = owner.holder().await;
    let kind = holder.as_ref().map(|holder| holder.kind);
    claim(
        kind == Some(HolderKind::Done),
        "If the key is free but has a completion record, returns a holder of kind `Done`.",
        holder,
    );
}

async fn a_completion_record_expires(store: &dyn Store, keys: &Keys) {
    let (owner, lasts) = (Owner::new(store, &keys.key("done for a moment")), Duration::from_millis(30));
    owner.take(TTL).await;
    claim(mark(&owner, lasts, "").await, RECORDS, "returned false");
    sleep(2 * lasts).await;
    claim(done(&owner).await.is_none(), RECORDS, "the completion record still exists");
    owner.assert_release().await;
}

async fn break_lock_deletes_a_completion_record(store: &dyn Store, keys: &Keys) {
    let owner = Owner::new(store, &keys.key("done again"));
    owner.take(TTL).await;
    claim(mark(&owner, TTL, "").await, RECORDS, "returned false");
    owner.assert_release().await;
    let of_lease = complete("break_lock", store.break_lock(&owner.key, HolderId::from(&owner.token))).await;
    claim(!of_lease && done(&owner).await.is_some(), DELETES, "the lease's id deleted the completion record");
    let Some(id) = id_of_work(&owner) else { return };
    let break_lock = || store.break_lock(&owner.key, id);
    claim(complete("break_lock", break_lock()).await, DELETES, "returned false");
    claim(done(&owner).await.is_none(), DELETES, "the completion record still exists");
    claim(
        !complete("break_lock", break_lock()).await,
        DELETES,
        "returned true, although the record was already deleted",
    );
}

async fn forget_deletes_only_the_given_record(store: &dyn Store, keys: &Keys) {
    let key = keys.key("forgotten");
    let (first, second) = (Owner::new(store, &key), Owner::new(store, &key));
    first.take(TTL).await;
    claim(mark(&first, TTL, "").await, RECORDS, "returned false");
    first.assert_release().await;
    second.take(TTL).await;
    let Some(id) = id_of_work(&first) else { return };
    let forget = || complete("forget", store.forget(&key, id));
    claim(forget().await, FORGETS, "returned false");
    claim(done(&first).await.is_none(), FORGETS, "the completion record still exists");
    claim(!forget().await, KEEPS, "returned true, although the record was already deleted");
    claim(mark(&second, TTL, "").await, FORGETS, "the holder has lost its lease");
    claim(!forget().await && done(&second).await.is_some(), KEEPS, "a newer record was deleted");
    second.assert_release().await;
}

async fn a_late_record_needs_no_lease(store: &dyn Store, keys: &Keys) {
    let result = "{\"a\": 1}\n\u{e9}";
    for situation in ["late, free", "late, own lease", "late, other lease"] {
        let key = keys.key(situation);
        let owner = Owner::new(store, &key);
        let holder = if situation == "late, own lease" { owner.clone() } else { Owner::new(store, &key) };
        let is_held = situation != "late, free";
        if is_held {
            holder.take(TTL / 2).await;
        }
        claim(mark_late(&owner, 2 * TTL, result).await, LATE, "returned false");
        claim(mark_late(&owner, 2 * TTL, result).await, RESENT, "returned false");
        assert_recorded(&owner, result, LATE).await;
        if !is_held {
            holder.take(TTL / 2).await;
        }
        let remaining = holder.remaining().await;
        claim(remaining <= TTL / 2, LATE, remaining);
        // The holder may be repeating the work, and its caller must get the result that later calls get.
        claim(mark(&holder, 2 * TTL, "newer").await, RECORDS, "returned false after a late record");
        assert_recorded(&holder, "newer", RECORDS).await;
        holder.assert_release().await;
    }
}

async fn a_late_record_only_replaces_an_expired_one(store: &dyn Store, keys: &Keys) {
    let (key, lasts) = (keys.key("late twice"), Duration::from_millis(30));
    let [first, second, third] = [(); 3].map(|()| Owner::new(store, &key));
    claim(mark_late(&first, lasts, "first").await, LATE, "returned false");
    sleep(2 * lasts).await;
    claim(mark_late(&second, 2 * TTL, "second").await, LATE, "returned false after a record had expired");
    claim(!mark_late(&third, TTL, "third").await, FIRST, "returned true");
    assert_recorded(&second, "second", FIRST).await;
}
