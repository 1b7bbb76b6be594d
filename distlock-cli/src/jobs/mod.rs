//! The scheduled jobs of `spawn_cron`.
//!
//! - [`command`] implements `distlock jobs`.
//! - [`records`] tells a job's records from other completion records.
//! - [`job`] finds the jobs, and decides what state each one is in.

pub(crate) mod command;
pub(crate) mod job;
pub(crate) mod records;
