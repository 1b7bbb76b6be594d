//! The programs of this package at their shortest. `cargo test -p faults -- --ignored` runs the longer ones.

mod judge;
mod schedules;
mod server_model;
mod soaks;
mod threads;
