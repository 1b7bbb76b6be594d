//! The pages of `docs/`. This module is in the documentation only, and not in the crate.
//!
//! - [`using`]: which settings to choose, errors, the end of a program
//! - [`recipes`]: jobs, 409, migrations, Kubernetes, transactions, blocking work, cron, caches, tower
//! - [`testing`]: tests of locked functions
//! - [`migrating`]: the words of Redisson, ShedLock, Lock4j, Spring Integration, redsync and rslock
//! - [`servers`]: which servers, their settings and rights, URLs
//! - [`monitoring`]: who holds what, what is logged and counted
//! - [`troubleshooting`]: from a symptom to its cause
//! - [`guarantees`]: what holds under which conditions, and what is not promised
//! - [`fencing`]: how to keep late writes out
//!
//! # More pages
//! These files are in `docs/` of the package and of the repository:
//!
//! - `design.md`: why distlock is built as it is, and the formats on the server
//! - `benchmarks.md`: how fast distlock is, also beside other libraries

/// Makes a page a module, and lets its links lead to the other modules.
///
/// A page defines each link at its end, as `[recipes.md]: recipes.md`, which is right for a reader of the
/// file. Markdown takes the first definition of a link, so the ones here win.
macro_rules! page {
    ($(#[$attribute:meta])* $name:ident, $file:literal) => {
        #[doc = "[benchmarks.md]: crate::guide#more-pages"]
        #[doc = "[design.md]: crate::guide#more-pages"]
        #[doc = "[fencing.md]: crate::guide::fencing"]
        #[doc = "[guarantees.md]: crate::guide::guarantees"]
        #[doc = "[migrating.md]: crate::guide::migrating"]
        #[doc = "[monitoring.md]: crate::guide::monitoring"]
        #[doc = "[recipes.md]: crate::guide::recipes"]
        #[doc = "[servers.md]: crate::guide::servers"]
        #[doc = "[testing.md]: crate::guide::testing"]
        #[doc = "[troubleshooting.md]: crate::guide::troubleshooting"]
        #[doc = "[using.md]: crate::guide::using"]
        #[doc = ""]
        #[doc = include_str!($file)]
        $(#[$attribute])*
        pub mod $name {}
    };
}

page!(using, "../docs/using.md");
page!(
    // Its handlers need these features, even where examples are tested without them.
    #[cfg(any(not(doctest), all(feature = "axum", feature = "replay")))]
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
page!(monitoring, "../docs/monitoring.md");
page!(troubleshooting, "../docs/troubleshooting.md");
page!(guarantees, "../docs/guarantees.md");
page!(fencing, "../docs/fencing.md");

// Its name in earlier releases.
#[doc(hidden)]
pub use monitoring as operations;

/// The code of the other pages, which are files of the repository for those who want to know more.
#[cfg(doctest)]
mod compiled {
    #[doc = include_str!("../docs/design.md")]
    struct Design;
    #[doc = include_str!("../docs/benchmarks.md")]
    struct Benchmarks;
}
