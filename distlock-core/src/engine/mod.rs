//! The machinery behind a manager, which keeps leases alive and waiters in order. Nothing here depends on how
//! the caller asked for the lock.
//!
//! # The modules, in reading order
//! - `keeper`: each runtime's background tasks, which renew leases and clean up after cancelled calls
//! - `state`: the state that a manager has across all runtimes, and the release and renewal commands
//! - `wait_queue`: a runtime's local queue of waiters for each key
//! - `admission`: which of those waiters may send requests to the store
//! - `lease`: the local view of a lease, and the state machine of an owner token

pub(crate) mod admission;
pub(crate) mod keeper;
pub(crate) mod lease;
pub(crate) mod state;
pub(crate) mod wait_queue;
