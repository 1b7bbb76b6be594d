//! The distlock manual. This module only exists in the documentation.
//!
//! # Writing your code
//! - [`tutorial`]: from one process to two, then a server and an axum service
//! - [`installing`]: Cargo features, and the supported versions of other crates
//! - [`features`]: what each argument is for, and what to write for each use case
//! - [`using`]: the manager, keys, `ttl` and `wait`, errors, and graceful shutdown
//! - [`locks`]: semaphores, read-write locks, several keys, nested calls, spawned tasks and HTTP handlers
//! - [`jobs`]: run-once jobs, cron, leader election and database migrations
//! - [`idempotency`]: idempotency keys, payments, webhooks and single-flight caches
//! - [`fencing`]: rejecting stale writes
//! - [`testing`]: testing locked functions, with or without a server
//! - [`migrating`]: replacing a hand-written `SET NX` lock, a PostgreSQL advisory lock, or another library
//! - [`comparison`]: the features of distlock and of other libraries
//!
//! # Stores
//! - [`redis`]: server settings, URLs, TLS, ACLs and managed Redis
//! - [`redis_failover`]: high availability with Sentinel, Cluster or Redlock
//! - [`postgres`]: locks in PostgreSQL, preventing stale writes, and exactly once
//! - [`postgres_operations`]: URLs, TLS, connection poolers, the schema, load and backups
//! - [`file`](mod@file): locks between the processes of one machine, without a server
//!
//! # In production
//! - [`monitoring`]: log events, metrics, alerts and force unlock
//! - [`troubleshooting`]: symptoms and error messages, with their causes
//! - [`guarantees`]: what distlock guarantees, under which conditions, and what a crash does
//! - [`waiting`]: the order of waiters, and what can delay them
//! - [`platforms`]: what has run where, and what differs on macOS and Windows
//!
//! # More pages
//! These files are in the repository:
//!
//! - `README.md`: how to install distlock
//! - `examples/README.md`: complete programs, starting with web handlers
//! - `CHANGELOG.md`: what is in each release
//! - `DESIGN.md`: how distlock works, and what it stores on the server
//! - `distlock-cli/README.md`: the `distlock` command-line tool
//! - `docs/benchmarks.md`: latency, throughput and memory, compared with other libraries

/// Turns a page into a module, and points its links at the other modules.
///
/// Each page defines its links at the end, as in `[locks.md]: locks.md`, for people who read the file.
/// Markdown uses the first definition of a link, so those in `guide-links.md` take precedence.
macro_rules! page {
    ($(#[$attribute:meta])* $name:ident, $file:literal) => {
        #[doc = include_str!("guide-links.md")]
        #[doc = ""]
        #[doc = include_str!($file)]
        $(#[$attribute])*
        pub mod $name {}
    };
}

page!(
    #[cfg(any(not(doctest), feature = "axum"))]
    tutorial,
    "../docs/tutorial.md"
);
page!(
    // The custom error type only compiles with this feature.
    #[cfg(any(not(doctest), feature = "axum"))]
    using,
    "../docs/using.md"
);
page!(
    // The page's handlers only compile with this feature.
    #[cfg(any(not(doctest), feature = "axum"))]
    locks,
    "../docs/locks.md"
);
page!(jobs, "../docs/jobs.md");
page!(
    // The layer, `replay` and the payment only compile with these features.
    #[cfg(any(not(doctest), all(feature = "idempotency", feature = "replay", feature = "sqlx")))]
    idempotency,
    "../docs/idempotency.md"
);
page!(
    #[cfg(any(not(doctest), all(feature = "axum", feature = "testing")))]
    testing,
    "../docs/testing.md"
);
page!(
    // The code for advisory locks only compiles with this feature.
    #[cfg(any(not(doctest), feature = "postgres"))]
    migrating,
    "../docs/migrating.md"
);
page!(redis, "../docs/redis.md");
page!(redis_failover, "../docs/redis-failover.md");
page!(
    // The page's code needs sqlx and diesel, so `tests/drivers` compiles it.
    #[cfg(not(doctest))]
    postgres,
    "../docs/postgres.md"
);
page!(
    // The password callback only compiles with this feature.
    #[cfg(any(not(doctest), feature = "postgres"))]
    postgres_operations,
    "../docs/postgres-operations.md"
);
page!(file, "../docs/file.md");
page!(monitoring, "../docs/monitoring.md");
page!(troubleshooting, "../docs/troubleshooting.md");
page!(guarantees, "../docs/guarantees.md");
page!(waiting, "../docs/waiting.md");
page!(platforms, "../docs/platforms.md");
page!(fencing, "../docs/fencing.md");
page!(installing, "../docs/installing.md");
page!(features, "../docs/features.md");
page!(comparison, "../docs/comparison.md");

// The hidden names below keep existing links working.
#[doc(hidden)]
pub use self::{monitoring as operations, redis as servers};

/// The recipes are in [`locks`], [`jobs`] and [`idempotency`].
#[doc(hidden)]
pub mod recipes {}

/// The steps for an upgrade are in `UPGRADING.md`, in the repository.
#[doc(hidden)]
pub mod upgrading {}

/// Compiles the code blocks of the pages that are not modules.
#[cfg(doctest)]
mod compiled {
    #[doc = include_str!("../DESIGN.md")]
    struct Design;
    #[doc = include_str!("../docs/benchmarks.md")]
    struct Benchmarks;
}
