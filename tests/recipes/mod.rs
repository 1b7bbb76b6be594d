//! The examples behind `docs/recipes.md`, run as several processes that share a Redis server, and the page's
//! own code: the payment recipe on PostgreSQL, and the short recipes.

mod catalog;
mod instance;
mod leader;
mod nightly_job;
#[cfg(feature = "sqlx")]
mod payments;
mod short;
mod single_flight;
