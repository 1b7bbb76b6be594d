//! Lets the application's PostgreSQL transactions verify a lock, and store its completion record.
//!
//! A commit goes through these modules:
//!
//! - [`commit`] has the methods that take a transaction, and [`driver`] the traits for database drivers.
//! - [`checked_locks`] decides which locks the commit checks.
//! - [`record`] has the completion records that the commit stores, and [`commit_value`] their result.
//! - [`ticket`] encodes the locks and the records as the argument of `distlock.check` and `distlock.done`.
//! - [`checked_transaction`] runs that function in the transaction, and commits.
//! - [`finish_once`] stores or verifies the record when a function with `once` returns.
//!
//! [`check_database`] verifies at startup that the locks are in the application's database.

mod check_database;
mod checked_locks;
mod checked_transaction;
mod commit;
mod commit_value;
mod driver;
mod finish_once;
mod record;
mod ticket;

pub use commit_value::CommitValue;
pub use driver::{SqlExecutor, SqlTransaction};
