//! The distlock manual. This module only exists in the documentation.
//!
//! # Writing your code
//! - [`tutorial`]: from one process to two, then a server and an axum service
//! - [`using`]: the manager, keys, `ttl` and `wait`, errors, and graceful shutdown
//! - [`locks`]: semaphores, read-write locks, several keys, nested calls, spawned tasks and HTTP handlers
//! - [`jobs`]: run-once jobs, cron, leader election and database migrations
//! - [`idempotency`]: idempotency keys, payments, webhooks and single-flight caches
//! - [`fencing`]: rejecting stale writes
//! - [`testing`]: testing locked functions, with or without a server
//! - [`migrating`]: coming from Redisson, ShedLock, Lock4j, Spring Integration, redsync or rslock
//!
//! # Stores
//! - [`redis`]: server settings, URLs, TLS, ACLs, Sentinel, Cluster, Redlock and managed Redis
//! - [`postgres`]: locks in PostgreSQL, preventing stale writes, and exactly once
//! - [`file`](mod@file): locks between the processes of one machine, without a server
//!
//! # In production
//! - [`monitoring`]: log events, metrics, alerts and force unlock
//! - [`troubleshooting`]: symptoms and error messages, with their causes
//! - [`guarantees`]: what distlock guarantees, under which conditions, and what a crash does
//!
//! # More pages
//! These files are in the repository:
//!
//! - `CHANGELOG.md`: what is in the release, and what to do when you upgrade
//! - `DESIGN.md`: how distlock works, and what it stores on the server
//! - `distlock-cli/README.md`: the `distlock` command-line tool
//! - `docs/benchmarks.md`: latency, throughput and memory, compared with other libraries

/// Turns a page into a module, and points its links at the other modules.
///
/// Each page defines its links at the end, as in `[locks.md]: locks.md`, for people who read the file.
/// Markdown uses the first definition of a link, so the definitions here take precedence.
macro_rules! page {
    ($(#[$attribute:meta])* $name:ident, $file:literal) => {
        #[doc = "[DESIGN.md]: crate::guide#more-pages"]
        #[doc = "[benchmarks.md]: crate::guide#more-pages"]
        #[doc = "[cli]: crate::guide#more-pages"]
        #[doc = "[fencing.md]: crate::guide::fencing"]
        #[doc = "[file.md]: mod@crate::guide::file"]
        #[doc = "[guarantees.md]: crate::guide::guarantees"]
        #[doc = "[idempotency.md]: crate::guide::idempotency"]
        #[doc = "[jobs.md]: crate::guide::jobs"]
        #[doc = "[locks.md]: crate::guide::locks"]
        #[doc = "[migrating.md]: crate::guide::migrating"]
        #[doc = "[monitoring.md]: crate::guide::monitoring"]
        #[doc = "[postgres.md]: crate::guide::postgres"]
        #[doc = "[redis.md]: crate::guide::redis"]
        #[doc = "[testing.md]: crate::guide::testing"]
        #[doc = "[troubleshooting.md]: crate::guide::troubleshooting"]
        #[doc = "[tutorial.md]: crate::guide::tutorial"]
        #[doc = "[using.md]: crate::guide::using"]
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
    #[cfg(any(not(doctest), feature = "axum"))]
    testing,
    "../docs/testing.md"
);
page!(migrating, "../docs/migrating.md");
page!(redis, "../docs/redis.md");
page!(
    // The page's code needs sqlx and diesel, so `tests/drivers` compiles it.
    #[cfg(not(doctest))]
    postgres,
    "../docs/postgres.md"
);
page!(file, "../docs/file.md");
page!(monitoring, "../docs/monitoring.md");
page!(troubleshooting, "../docs/troubleshooting.md");
page!(guarantees, "../docs/guarantees.md");
page!(fencing, "../docs/fencing.md");

// The hidden names below keep existing links working.
#[doc(hidden)]
pub use self::{monitoring as operations, redis as servers};

/// The recipes are in [`locks`], [`jobs`] and [`idempotency`].
#[doc(hidden)]
pub mod recipes {}

/// The steps for an upgrade are in `CHANGELOG.md`.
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
