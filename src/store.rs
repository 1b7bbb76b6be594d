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

#[cfg(feature = "postgres")]
pub use distlock_core::PostgresStore;
pub use distlock_core::{
    Acquired, Capabilities, DiagnosisFuture, Done, Enqueue, FileStore, HandOver, Hint, HintFuture,
    HolderPages, Key, MemoryStore, Moment, NextWaiter, OwnerToken, PageFuture, QuorumStore, Store,
    StoreFuture,
};
#[cfg(feature = "redis")]
pub use distlock_core::{ClusterStore, RedisStore};
