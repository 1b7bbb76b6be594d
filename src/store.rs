//! The stores that keep the locks, and the [`Store`] trait for writing a custom one.
//!
//! Most applications do not need this module, because [`LockManager::connect`](crate::LockManager::connect)
//! creates the store from a URL. Use it with [`LockManagerBuilder::store`](crate::LockManagerBuilder::store)
//! to:
//!
//! - keep locks somewhere else, by implementing [`Store`];
//! - wrap a built-in store, for example to measure its operations;
//! - share one [`MemoryStore`] between several managers in a test;
//! - run Redlock on custom nodes, with [`QuorumStore`].
//!
//! # Stability
//! This module is less stable than the rest of distlock, because it follows the protocol between the manager and its
//! stores. Semantic versioning applies to it too, but it is the most likely part to change in a release that allows
//! breaking changes. Do not override or call the methods of [`Store`] that this documentation does not show.

#[cfg(feature = "postgres")]
pub use distlock_core::PostgresStore;
pub use distlock_core::{
    Acquired, Capabilities, DiagnosisFuture, Done, Enqueue, FileStore, HandOver, Hint, HintFuture,
    HolderPages, Key, MemoryStore, Moment, NextWaiter, OwnerToken, PageFuture, QuorumStore, Store,
    StoreFuture,
};
#[cfg(feature = "redis")]
pub use distlock_core::{ClusterStore, RedisStore};
