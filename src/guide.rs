//! The distlock manual. This module only exists in the documentation.
//!
//! - [`tutorial`]: from `memory://` to two processes on Redis and an axum service
//! - [`using`]: choosing settings, handling errors and shutting down
//! - [`recipes`]: code for jobs, handlers, payments, leaders and transactions
//! - [`testing`]: testing locked functions without a server
//! - [`servers`]: URLs, Redis settings, Sentinel, Cluster, Redlock and managed Redis
//! - [`postgres`]: locks in PostgreSQL, preventing stale writes, and exactly once
//! - [`file`](mod@file): locks between the processes of one machine, without a server
//! - [`monitoring`]: log events, metrics, alerts and force unlock
//! - [`troubleshooting`]: errors and symptoms, with their causes
//! - [`guarantees`]: what distlock guarantees, and under which conditions
//! - [`fencing`]: rejecting late writes
//! - [`migrating`]: coming from Redisson, ShedLock, Lock4j, Spring Integration, redsync or rslock
//! - [`upgrading`]: deploying a newer distlock
//!
//! # More pages
//! These files are in the `docs/` directory of the package and the repository:
//!
//! - `design.md`: how distlock works, and what it stores on the server
//! - `benchmarks.md`: latency, throughput and memory, compared with other libraries

/// Turns a page into a module, and points its links at the other modules.
///
/// Each page defines its links at the end, as in `[recipes.md]: recipes.md`, for people who read the file.
/// Markdown uses the first definition of a link, so the definitions here take precedence.
macro_rules! page {
    ($(#[$attribute:meta])* $name:ident, $file:literal) => {
        #[doc = "[benchmarks.md]: crate::guide#more-pages"]
        #[doc = "[design.md]: crate::guide#more-pages"]
        #[doc = "[fencing.md]: crate::guide::fencing"]
        #[doc = "[file.md]: mod@crate::guide::file"]
        #[doc = "[guarantees.md]: crate::guide::guarantees"]
        #[doc = "[migrating.md]: crate::guide::migrating"]
        #[doc = "[monitoring.md]: crate::guide::monitoring"]
        #[doc = "[postgres.md]: crate::guide::postgres"]
        #[doc = "[recipes.md]: crate::guide::recipes"]
        #[doc = "[servers.md]: crate::guide::servers"]
        #[doc = "[testing.md]: crate::guide::testing"]
        #[doc = "[troubleshooting.md]: crate::guide::troubleshooting"]
        #[doc = "[tutorial.md]: crate::guide::tutorial"]
        #[doc = "[upgrading.md]: crate::guide::upgrading"]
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
    // The page's handlers only compile with these features.
    #[cfg(any(not(doctest), all(feature = "idempotency", feature = "sqlx")))]
    recipes,
    "../docs/recipes.md"
);
page!(
    #[cfg(any(not(doctest), feature = "axum"))]
    testing,
    "../docs/testing.md"
);
page!(migrating, "../docs/migrating.md");
page!(servers, "../docs/servers.md");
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
page!(upgrading, "../docs/upgrading.md");

// Keeps existing links to `guide::operations` working.
#[doc(hidden)]
pub use monitoring as operations;

/// Compiles the code blocks of the pages that are not modules.
#[cfg(doctest)]
mod compiled {
    #[doc = include_str!("../docs/design.md")]
    struct Design;
    #[doc = include_str!("../docs/benchmarks.md")]
    struct Benchmarks;
}
