//! The stores in distlock-core pass the conformance tests, and faulty stores fail them.

use std::time::Duration;

use distlock_core::{
    Acquired, Done, Holder, HolderId, Key, MAX_KEY_BYTES, MemoryStore, OwnerToken, QuorumStore, Store,
    StoreFuture,
};

mod sentences;
mod wait_queues;

#[tokio::test(start_paused = true)]
async fn the_memory_store_keeps_the_contract() {
    let store = MemoryStore::new();
    distlock_store_tests::contract(&store).await;
    distlock_store_tests::quorum_node(&store).await;
    distlock_store_tests::heal(&store).await;
}

#[tokio::test(start_paused = true)]
async fn the_memory_store_has_wait_queues() {
    let store = MemoryStore::new();
    distlock_store_tests::wait_queue(&store, &store.clone()).await;
    distlock_store_tests::hand_over(&store, &store.clone()).await;
}

#[tokio::test(start_paused = true)]
async fn the_contract_can_be_run_again_on_the_same_store() {
    let store = MemoryStore::new();
    for _ in 0..3 {
        distlock_store_tests::contract(&store).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_quorum_keeps_the_contract() {
    for nodes in 1..=5 {
        let nodes =
            (0..nodes).map(|at| (format!("node {at}"), Box::new(MemoryStore::new()) as Box<dyn Store>));
        distlock_store_tests::contract(&QuorumStore::new(nodes).unwrap()).await;
    }
}

/// An in-memory store with one deliberate bug.
struct Faulty {
    inner: MemoryStore,
    bug: Bug,
}

#[derive(PartialEq)]
enum Bug {
    RenewsForEverybody,
    ReleasesForEverybody,
    IgnoresTheTtl,
    NeverIssuesAToken,
    SeesNoHolder,
    RejectsLongKeys,
    LacksLateRecords,
}

impl Store for Faulty {
    fn acquire(&self, key: &Key, owner: &OwnerToken, ttl: Duration, fenced: bool) -> StoreFuture<Acquired> {
        if self.bug == Bug::RejectsLongKeys && key.name().len() >= MAX_KEY_BYTES {
            return Box::pin(std::future::ready(Ok(Acquired::busy(None))));
        }
        let ttl = if self.bug == Bug::IgnoresTheTtl { ttl * 1000 } else { ttl };
        self.inner.acquire(key, owner, ttl, fenced && self.bug != Bug::NeverIssuesAToken)
    }

    fn renew(&self, key: &Key, owner: &OwnerToken, ttl: Duration) -> StoreFuture<bool> {
        if self.bug == Bug::RenewsForEverybody {
            return Box::pin(std::future::ready(Ok(true)));
        }
        self.inner.renew(key, owner, ttl)
    }

    fn release(&self, key: &Key, owner: &OwnerToken) -> StoreFuture<bool> {
        let released = self.inner.release(key, owner);
        if self.bug == Bug::ReleasesForEverybody {
            return Box::pin(async move { released.await.map(|_| true) });
        }
        released
    }

    fn inspect(&self, key: &Key) -> StoreFuture<Option<Holder>> {
        if self.bug == Bug::SeesNoHolder {
            return Box::pin(std::future::ready(Ok(None)));
        }
        self.inner.inspect(key)
    }

    fn mark_done(
        &self,
        key: &Key,
        owner: &OwnerToken,
        ttl: Duration,
        lasts: Duration,
        result: &str,
    ) -> StoreFuture<bool> {
        self.inner.mark_done(key, owner, ttl, lasts, result)
    }

    fn done(&self, key: &Key) -> StoreFuture<Option<Done>> {
        self.inner.done(key)
    }

    fn forget(&self, key: &Key, record: HolderId) -> StoreFuture<bool> {
        self.inner.forget(key, record)
    }

    fn break_lock(&self, key: &Key, holder: HolderId) -> StoreFuture<bool> {
        self.inner.break_lock(key, holder)
    }
}

async fn failure_of(check: impl Future<Output = ()> + Send + 'static) -> String {
    let error = tokio::spawn(check).await.expect_err("the check finds the mistake");
    *error.into_panic().downcast::<String>().expect("a message")
}

#[tokio::test(start_paused = true)]
async fn a_mistake_is_reported_with_the_sentence_that_it_breaks() {
    let not_the_owner = "Returns `false` and changes nothing if the owner does not hold the key.";
    for (bug, sentence) in [
        (Bug::RenewsForEverybody, not_the_owner),
        (Bug::ReleasesForEverybody, not_the_owner),
        (Bug::IgnoresTheTtl, "with the remaining TTL of the holder's lease."),
        (Bug::NeverIssuesAToken, "The fencing token, if one was requested."),
        (Bug::SeesNoHolder, "Returns the key's holder, or `None` if the key is free."),
        (Bug::RejectsLongKeys, "have 4,096 bytes plus the namespace."),
    ] {
        let store = Faulty { inner: MemoryStore::new(), bug };
        let message = failure_of(async move { distlock_store_tests::contract(&store).await }).await;
        assert!(message.contains(sentence), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_without_wait_queues_does_not_pass_for_one_that_has_them() {
    let message = failure_of(async {
        // This wrapper does not forward the wait queue methods.
        let store = Faulty { inner: MemoryStore::new(), bug: Bug::SeesNoHolder };
        distlock_store_tests::hand_over(&store, &store).await;
    });
    assert!(message.await.contains("adds the owner to the key's queue"));
}

#[tokio::test(start_paused = true)]
async fn a_store_that_takes_no_key_again_does_not_pass_for_one_that_does() {
    let store = Faulty { inner: MemoryStore::new(), bug: Bug::SeesNoHolder };
    let message = failure_of(async move { distlock_store_tests::heal(&store).await }).await;
    assert!(
        message.contains("Restores an owner's lease on a Redlock node that has lost it, if the key is free."),
        "{message}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_store_that_ignores_proposals_fails_the_node_check() {
    let store = Faulty { inner: MemoryStore::new(), bug: Bug::RenewsForEverybody };
    let message = failure_of(async move { distlock_store_tests::quorum_node(&store).await }).await;
    assert!(message.contains("Issue `proposal`"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_store_with_mark_done_fails_without_mark_done_late() {
    let store = Faulty { inner: MemoryStore::new(), bug: Bug::LacksLateRecords };
    let message = failure_of(async move { distlock_store_tests::once(&store).await }).await;
    assert!(message.contains("does not implement `mark_done_late`"), "{message}");
}
