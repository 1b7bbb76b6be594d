//! Tests of handlers as a service would write them, with `distlock::testing::TestLocks`, and the promises of
//! `TestLocks` itself.

mod actix;
mod axum;
mod errors;
mod faults;
mod held;
mod kinds;
mod loss;
mod once;
mod readers;

/// The default `lock_delay`.
const LOCK_DELAY: std::time::Duration = std::time::Duration::from_secs(4);
