//! Utilities for testing code that uses locks (requires the `testing` feature).
//!
//! [`TestLocks`] simulates a busy key, a lost lock or a failing store. The [`errors`] module constructs each
//! [`LockError`](crate::LockError) variant, so that you can test your error handling.
//!
//! Enable the feature for tests only, together with tokio's `test-util` for a paused clock:
//!
//! ```sh
//! cargo add --dev distlock --features testing
//! cargo add --dev tokio --features macros,rt,test-util
//! ```
//!
//! Give the manager to the code under test the same way as in production: in a handler's state, through
//! [`with_manager`](crate::with_manager), or as an argument. See [`guide::testing`](crate::guide::testing)
//! for more.
//!
//! ```rust,test_harness
//! use std::time::Duration;
//!
//! use distlock::{LockError, LostReason, StoreErrorKind, distributed_lock, testing::TestLocks, with_manager};
//! use tokio::time::{Instant, sleep};
//!
//! #[distributed_lock(key = "order:{order_id}", ttl = 30, wait = "2s")]
//! async fn fulfil(order_id: u64) -> Result<u64, LockError> {
//!     sleep(Duration::from_millis(100)).await; // the work
//!     Ok(order_id)
//! }
//!
//! #[tokio::test(start_paused = true)]
//! async fn a_busy_order_times_out_after_two_seconds() {
//!     let (locks, started) = (TestLocks::new(), Instant::now());
//!     locks.busy("order:42");
//!     let result = with_manager(locks.manager(), fulfil(42)).await;
//!     assert!(matches!(result, Err(LockError::Busy { .. })));
//!     assert_eq!(started.elapsed().as_secs(), 2); // virtual time, so the test does not wait
//! }
//!
//! #[tokio::test(start_paused = true)]
//! async fn a_lost_lock_cancels_fulfilment() {
//!     let locks = TestLocks::new();
//!     locks.lose("order:42", LostReason::Expired);
//!     let result = with_manager(locks.manager(), fulfil(42)).await;
//!     assert!(matches!(result, Err(LockError::Lost { reason: LostReason::Expired, .. })));
//!     locks.assert_released("order:42").await;
//! }
//!
//! #[tokio::test(start_paused = true)]
//! async fn an_unreachable_store_prevents_fulfilment() {
//!     let locks = TestLocks::new();
//!     locks.fail("order:42", StoreErrorKind::Unreachable);
//!     let result = with_manager(locks.manager(), fulfil(42)).await;
//!     assert!(matches!(result, Err(LockError::Store { .. })));
//! }
//! ```
//!
//! # How do I run without locks in tests?
//! Use an in-memory manager, which needs neither this feature nor a server. Call
//! `with_manager(LockManager::in_memory(), handler(..))`, or put
//! [`LockManager::in_memory`](crate::LockManager::in_memory) in your handlers' state.
//! Each in-memory manager has separate keys, so tests never block each other, and a lock takes microseconds.
//!
//! Avoid [`set_default`](crate::set_default) in tests that run in parallel. It sets one manager for the whole
//! process, so the tests would share keys.
//!
//! There is deliberately no switch to disable locking, because it could end up enabled in production. You can
//! remove the attribute from unit tests with `#[cfg_attr(not(test), distributed_lock(key = ".."))]`, but
//! those tests will not catch a wrong key or a missing lock, and a function that uses its `guard` will not
//! compile.

pub use distlock_core::testing::{TestLocks, errors};
