//! The rules for granting a key, for the stores that apply them in this process. Nothing here does I/O.
//!
//! [`entry`] has the state of one key, with its [`leases`] and its [`queue`] of waiters. Each store has its own type
//! of [`owner`].

mod entry;
mod leases;
mod owner;
mod queue;

pub(crate) use entry::Fault;
pub(super) use entry::{DoneRecord, Entry, Fences, MIN_TOMBSTONE_TTL, Transaction};
pub(super) use leases::Lease;
pub(super) use owner::Owner;
pub(super) use queue::{Queue, Request, Waiter};
