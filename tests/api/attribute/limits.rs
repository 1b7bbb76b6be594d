//! What the attribute refuses at compile time is what the locks refuse at run time.

use std::{future::ready, time::Duration};

use distlock::{
    Holder, LockError, LockManager,
    store::{Acquired, Capabilities, Key, OwnerToken, Store, StoreFuture},
};

// The macro crate can export nothing but the macro, so its constants are compiled once more.
#[path = "../../../distlock-macros/src/limits.rs"]
mod limits_of_the_attribute;

#[test]
fn the_attribute_knows_the_limits_of_the_locks() {
    assert_eq!(limits_of_the_attribute::MIN_TTL, distlock::MIN_TTL);
    assert_eq!(limits_of_the_attribute::MAX_TTL, distlock::MAX_TTL);
    assert_eq!(limits_of_the_attribute::MAX_KEY_BYTES, distlock::MAX_KEY_BYTES);
    assert_eq!(limits_of_the_attribute::MAX_PERMITS, distlock::MAX_BUILT_IN_PERMITS);
}

#[tokio::test]
async fn the_attribute_knows_how_many_keys_a_lock_has() {
    let locks = LockManager::in_memory();
    let keys = (0..=limits_of_the_attribute::MAX_KEYS).map(|number| number.to_string());
    assert!(locks.lock_all(keys.clone().skip(1)).acquire().await.is_ok());
    assert!(locks.lock_all(keys).acquire().await.is_err());
}

#[test]
fn the_attribute_has_the_duration_syntax_of_urls_and_flags() {
    let (core, attribute) = (
        include_str!("../../../distlock-core/src/store/url/duration.rs"),
        include_str!("../../../distlock-macros/src/duration_syntax.rs"),
    );
    assert!(core == attribute, "copy the changed file over the other one");
}

#[tokio::test(start_paused = true)]
async fn a_duration_can_have_a_fraction_and_a_unit_in_full() {
    #[distlock::distributed_lock(key = "k", locks = locks, ttl = "1.5 hours")]
    async fn time_left(locks: &LockManager) -> Result<Option<u64>, LockError> {
        Ok(locks.inspect("k").await?.and_then(|holder| holder.remaining).map(|left| left.as_secs()))
    }
    assert_eq!(time_left(&LockManager::in_memory()).await.unwrap(), Some(5_400));
}

/// A custom store that grants every request, and declares this limit or none.
struct Generous(Option<usize>);

impl Store for Generous {
    fn acquire(&self, key: &Key, _: &OwnerToken, _: Duration, _: bool) -> StoreFuture<Acquired> {
        Box::pin(ready(Ok(Acquired::granted_permit(key.permits() - 1))))
    }

    fn renew(&self, _: &Key, _: &OwnerToken, _: Duration) -> StoreFuture<bool> {
        Box::pin(ready(Ok(true)))
    }

    fn release(&self, _: &Key, _: &OwnerToken) -> StoreFuture<bool> {
        Box::pin(ready(Ok(true)))
    }

    fn inspect(&self, _: &Key) -> StoreFuture<Option<Holder>> {
        Box::pin(ready(Ok(None)))
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = Capabilities::default();
        capabilities.permits = true;
        capabilities.max_permits = self.0.unwrap_or(capabilities.max_permits);
        capabilities
    }
}

#[tokio::test]
async fn a_custom_store_has_64_permits_unless_it_declares_more() {
    for (declared, limit, reason) in [
        (None, 64, "`permits` is 65, but this store supports at most 64 permits"),
        (Some(300), 300, "`permits` is 301, but this store supports at most 300 permits"),
        (Some(usize::MAX), 10_000, "`permits` is 10001, but a semaphore has at most 10,000 permits"),
    ] {
        let locks = LockManager::builder().store(Generous(declared)).build().unwrap();
        assert_eq!(locks.lock("k").permits(limit).acquire().await.unwrap().permit(), limit - 1);
        let error = locks.lock("k").permits(limit + 1).acquire().await.unwrap_err();
        assert!(matches!(error, LockError::Config { .. }) && error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn the_attribute_accepts_the_largest_semaphore() {
    #[distlock::distributed_lock(key = "k", locks = locks, permits = 10_000, guard = lock)]
    async fn permit(locks: &LockManager) -> Result<usize, LockError> {
        Ok(lock.permit())
    }
    let locks = LockManager::builder().store(Generous(Some(10_000))).build().unwrap();
    assert_eq!(permit(&locks).await.unwrap(), 9_999);
}
