//! This version and the previous release share a scheduled job through a deployment and a rollback.
//!
//! `./test.sh long upgrade` builds the old `nightly` program and the new CLI, and runs these tests once for each store.

mod deployments;
mod service;
#[path = "../setup/mod.rs"]
mod setup;
mod status;

#[derive(Clone, Copy, Debug)]
enum Version {
    Old,
    New,
}

const DIRECTIONS: [[Version; 2]; 2] = [[Version::Old, Version::New], [Version::New, Version::Old]];
