//! Utilities for testing code that uses locks.
//!
//! [`TestLocks`] is an in-memory store with fault injection, and [`errors`] constructs each kind of error.

use std::{fmt, panic::Location, time::Duration};

use tokio::time::{Instant, timeout_at};

use crate::{
    manager::LockManager,
    store::{MemoryStore, Store, rules::Fault},
    types::{
        error::{LostReason, StoreErrorKind},
        holder::{Holder, HolderKind},
        key::Key,
    },
};

pub mod errors;

/// How long `assert_released` waits for an in-flight release.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// An in-memory lock store for tests, which can simulate busy keys, lost locks and store failures.
///
/// Pass [`manager`](Self::manager), an ordinary [`LockManager`], to the code under test. It works with
/// tokio's paused clock.
///
/// Each `TestLocks` has a separate store, so tests can run in parallel. Clones share the same store.
///
/// # Examples
/// ```
/// # extern crate distlock_core as distlock;
/// use distlock::{LockError, LockManager, LostReason, StoreErrorKind, testing::TestLocks};
///
/// /// The code under test.
/// async fn fulfil(locks: LockManager) -> Result<&'static str, LockError> {
///     locks.lock("order:42").run(async { "fulfilled" }).await
/// }
///
/// # async fn example() {
/// let locks = TestLocks::new();
/// assert_eq!(fulfil(locks.manager()).await.unwrap(), "fulfilled");
/// locks.assert_acquired("order:42");
///
/// locks.busy("order:42");
/// assert!(matches!(fulfil(locks.manager()).await, Err(LockError::Busy { .. })));
/// locks.free("order:42");
///
/// locks.lose("order:42", LostReason::NotOwner);
/// assert!(matches!(fulfil(locks.manager()).await, Err(LockError::Lost { .. })));
/// locks.assert_released("order:42").await;
///
/// locks.fail("order:42", StoreErrorKind::Unreachable);
/// assert!(matches!(fulfil(locks.manager()).await, Err(LockError::Store { .. })));
/// # }
/// # let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
/// # runtime.block_on(example());
/// ```
#[doc(alias("mock", "fake"))]
#[derive(Clone)]
pub struct TestLocks {
    store: MemoryStore,
    manager: LockManager,
}

impl TestLocks {
    /// Creates an empty store, with no locks held.
    pub fn new() -> Self {
        let store = MemoryStore::new();
        let manager = LockManager::with_defaults(Box::new(store.clone()));
        manager.state().test_leases.enable();
        Self { store, manager }
    }

    /// Returns the manager for the code under test.
    ///
    /// Put the manager in your application state, pass it as an argument, or use
    /// [`with_manager`](crate::with_manager).
    pub fn manager(&self) -> LockManager {
        self.manager.clone()
    }

    /// Simulates another process holding `key`, until you call [`free`](Self::free).
    ///
    /// The simulated holder keeps renewing its lease, so [`Busy`](crate::LockError::Busy) always reports 30 s
    /// remaining. A call that already holds the key keeps it, and later calls find the key busy.
    ///
    /// # Panics
    /// Panics if the key is empty or longer than 4,096 bytes.
    #[track_caller]
    pub fn busy(&self, key: &str) {
        self.store.change_fault(&self.key(key), |_| Some(Fault::Busy));
    }

    /// Releases the simulated lock from [`busy`](Self::busy). A waiting call gets the key immediately.
    ///
    /// # Panics
    /// Panics if the key is empty or longer than 4,096 bytes.
    #[track_caller]
    pub fn free(&self, key: &str) {
        self.store.change_fault(&self.key(key), |fault| fault.filter(|fault| *fault != Fault::Busy));
    }

    /// Simulates losing the lock on `key`, with the given reason.
    ///
    /// If the key is locked, that lock is lost immediately. Otherwise the next lock on the key is lost. Each
    /// call to this method loses one lock.
    ///
    /// - A running locked function is cancelled at its next await, and the call returns
    ///   [`LockError::Lost`](crate::LockError::Lost).
    /// - A function that gets the lock later starts, and is cancelled at the first await that is not
    ///   immediately ready. If there is no such await, the function runs to completion, but the call still
    ///   returns `LockError::Lost`.
    /// - A [guard](crate::LockGuard) reports that the lock is lost.
    /// - A function with [`OnLost::Finish`](crate::OnLost::Finish) runs to completion, and its guard reports
    ///   the loss.
    ///
    /// The key becomes free when the guard or the function's future is dropped. With [`LostReason::Shutdown`], a
    /// cancelled function first keeps its key for the [`lock_delay`](crate::LockRequest::lock_delay).
    ///
    /// # Panics
    /// Panics if the key is empty or longer than 4,096 bytes.
    #[track_caller]
    pub fn lose(&self, key: &str, reason: LostReason) {
        self.manager.state().test_leases.lose(self.key(key), reason);
    }

    /// Makes every store operation on `key` fail with an error of the given kind, until you call
    /// [`recover`](Self::recover).
    ///
    /// The failed operations have no effect, and callers react as they would with a real store. A call with
    /// `wait` retries if the kind is [transient](crate::StoreError::is_transient), a held lock is lost when
    /// its TTL expires, and a failed release is retried.
    ///
    /// # Panics
    /// Panics if the key is empty or longer than 4,096 bytes.
    #[track_caller]
    pub fn fail(&self, key: &str, kind: StoreErrorKind) {
        self.store.change_fault(&self.key(key), |_| Some(Fault::Fails(kind)));
    }

    /// Stops the failures that [`fail`](Self::fail) started.
    ///
    /// # Panics
    /// Panics if the key is empty or longer than 4,096 bytes.
    #[track_caller]
    pub fn recover(&self, key: &str) {
        self.store.change_fault(&self.key(key), |fault| fault.filter(|fault| *fault == Fault::Busy));
    }

    /// Returns how many [readers](crate::LockRequest::shared) hold the key.
    ///
    /// # Panics
    /// Panics if the key is empty or longer than 4,096 bytes.
    #[must_use]
    #[track_caller]
    pub fn readers(&self, key: &str) -> u64 {
        self.store.holders(&[self.key(key)]).iter().filter_map(|holder| holder.readers).sum()
    }

    /// Returns the keys that the code under test holds, in sorted order. Simulated locks from
    /// [`busy`](Self::busy) are not included.
    ///
    /// Dropping a guard releases its key in the background, so the key may still be listed for a moment. To
    /// wait for the release, use [`assert_released`](Self::assert_released).
    #[must_use]
    pub fn held(&self) -> Vec<String> {
        let mut keys: Vec<_> = self.holders().map(|holder| holder.key).collect();
        keys.sort_unstable();
        keys
    }

    /// Asserts that the code under test has acquired `key` at least once, whether or not it still holds the key.
    ///
    /// Use this to catch a missing lock or a wrong key, which [`assert_released`](Self::assert_released) alone
    /// would accept. A call that found the key busy or its work completed does not count.
    ///
    /// # Panics
    /// Panics if the key was never acquired, with a message that lists the keys that were.
    #[track_caller]
    pub fn assert_acquired(&self, key: &str) {
        let acquired = self.manager.state().test_leases.acquired();
        assert!(acquired.contains(key), "`{key}` was never acquired; the acquired keys are {acquired:?}");
    }

    /// Asserts that the code under test does not hold `key`.
    ///
    /// Waits up to one second of tokio's clock for an in-flight release. A simulated lock from
    /// [`busy`](Self::busy) does not count as held.
    ///
    /// # Panics
    /// Panics if the key is still held, with a message that explains what holds it. Also panics if the key is
    /// empty or longer than 4,096 bytes.
    #[track_caller]
    pub fn assert_released(&self, key: &str) -> impl Future<Output = ()> + Send + use<> {
        let (locks, key, caller) = (self.clone(), self.key(key), Location::caller());
        async move {
            let until = Instant::now() + RELEASE_TIMEOUT;
            loop {
                // Subscribe before checking, so that no release is missed.
                let release = locks.store.wait_for_change(&key);
                let held = locks.holders().find(|holder| holder.key == key.name());
                let Some(remaining) = held.and_then(|holder| holder.remaining) else { return };
                assert!(
                    Instant::now() < until,
                    "{caller}: `{}` was not released: {}; its lease has {remaining:?} left",
                    key.name(),
                    locks.holder(&key)
                );
                let _ = timeout_at(until, release).await;
            }
        }
    }

    /// Returns the current holders, excluding completion records.
    fn holders(&self) -> impl Iterator<Item = Holder> {
        self.store.holders(&self.store.keys()).into_iter().filter(|holder| holder.kind != HolderKind::Done)
    }

    /// Describes what still holds a key, for the panic message.
    fn holder(&self, key: &Key) -> String {
        let leases = &self.manager.state().test_leases;
        match (leases.has_body(key), self.store.change_fault(key, |fault| fault)) {
            (Some(true), _) => "a locked function is still running".to_owned(),
            (Some(false), _) => "a guard still holds it".to_owned(),
            (None, Some(Fault::Fails(kind))) => {
                format!("no function or guard holds it, but the release fails with {kind:?}")
            }
            (None, _) if leases.is_delayed(key) => {
                "its function was cancelled, so it stays locked for the `lock_delay`, 4 s by default; wait for that \
                 delay, or set `lock_delay = 0` if the function only reads"
                    .to_owned()
            }
            (None, _) => {
                "no function or guard holds it, but `at_least` keeps it locked, or the runtime that should \
                          release it has shut down"
                    .to_owned()
            }
        }
    }

    #[track_caller]
    fn key(&self, name: &str) -> Key {
        match self.manager.key(name) {
            Ok(key) => key,
            Err(error) => panic!("{error}"),
        }
    }
}

impl Default for TestLocks {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for TestLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestLocks").field("held", &self.held()).finish_non_exhaustive()
    }
}
