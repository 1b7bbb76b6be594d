//! Lets the application's PostgreSQL transactions verify a lock, and store its completion record.
//!
//! - [`commit`] has the methods that take a transaction, and [`driver`] the traits for database drivers.
//! - [`ticket`] builds the argument of `distlock.check` and `distlock.done`.
//! - [`checked`] collects the locks and the records that go into a ticket.
//! - [`record`] finishes a `once` whose work is in that database.
//! - [`check_database`] verifies at startup that the locks are in that database.

mod check_database;
mod checked;
mod commit;
mod driver;
mod record;
mod ticket;

pub use commit::CommitValue;
pub use driver::{SqlExecutor, SqlTransaction};
