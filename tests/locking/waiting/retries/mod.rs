//! How calls with `wait` repeat their acquires after a store error. All tests use the paused clock.

mod distant_store;
mod limit;
mod once_first_request;
mod once_owner;
mod outcomes;
