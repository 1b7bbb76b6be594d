//! The storage layer: the [`Store`] trait and its implementations.
//!
//! # The modules, in reading order
//! - `schemes`: choosing a store by its URL
//! - `redis`: the stores for Redis, Sentinel and Redis Cluster
//! - `postgres`: the store for PostgreSQL
//! - `quorum`: Redlock, on top of any stores
//! - `file`: the store for the processes of one machine
//! - `memory`: the in-memory store
//! - `rules`: granting a key, for the stores without a server
//! - `factory`: a store that has been chosen, but not yet created
//! - `url`: the parts of a URL that are the same for all stores
//! - `overrides`: merging the settings of the URL and the builder
//! - `settings`: the settings that any store gets
//! - `risk`: the setups that a manager rejects, unless the user accepts them
//! - `password`: the callback for PostgreSQL passwords that change
//! - `resolver`: DNS lookups that outlive an attempt to connect
//! - `retry`: resending a command after a broken connection or a slow DNS lookup
//! - `contract`: the trait, and the types of its operations
//! - `diagnosis`: the report of the server checks
//! - `grant`: what a grant carries if transactions can verify it
//! - `server_run`: whether a PostgreSQL server may have lost a commit
//! - `cache`: maps whose entries expire

mod cache;
mod contract;
pub(crate) mod diagnosis;
pub(crate) mod factory;
mod file;
pub(crate) mod grant;
pub(crate) mod memory;
pub(crate) mod overrides;
#[cfg(feature = "postgres")]
pub(crate) mod password;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
mod quorum;
#[cfg(feature = "redis")]
pub(crate) mod redis;
#[cfg(any(feature = "redis", feature = "postgres"))]
mod resolver;
pub(crate) mod retry;
mod risk;
pub(crate) mod rules;
pub(crate) mod schemes;
pub(crate) mod server_run;
pub(crate) mod settings;
pub(crate) mod url;

#[cfg(any(feature = "redis", feature = "postgres"))]
pub(crate) use contract::restarts::{RESTART_PAUSE, Renewers};
pub use contract::{
    Acquired, Capabilities, DiagnosisFuture, Done, Enqueue, HandOver, Hint, HintFuture, HolderPages,
    NextWaiter, PageFuture, Store, StoreFuture,
};
pub(crate) use contract::{Completion, GrantTerms, Renewer};
pub use diagnosis::{Check, CheckState, CheckSubject, ClockDifference, Diagnosis, Right, ServerDiagnosis};
pub use file::FileStore;
#[doc(hidden)]
pub use file::share_presence;
pub use memory::MemoryStore;
#[cfg(feature = "postgres")]
pub use password::PostgresLogin;
#[cfg(feature = "postgres")]
pub use postgres::PostgresStore;
pub use quorum::QuorumStore;
#[cfg(feature = "tls")]
pub use redis::Tls;
#[cfg(feature = "redis")]
pub use redis::{RedisStore, cluster::ClusterStore};
pub use risk::Risk;
