//! The examples behind `docs/locks.md`, `docs/jobs.md` and `docs/idempotency.md`, run as several processes that
//! share a Redis server, and the pages' own code: the payment recipe on PostgreSQL, and the short recipes.

mod catalog;
mod instance;
mod leader;
mod nightly_job;
#[cfg(feature = "sqlx")]
mod payments;
mod short;
mod single_flight;
