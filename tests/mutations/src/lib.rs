//! distlock's promises, broken one at a time.
//!
//! Each file of `patches/` breaks one promise of tests/promises.md, and names the test that has to notice.
//! `./test.sh long patches` checks that all patches still apply. `cargo run -p mutations` builds each of them
//! in a copy of the sources, runs its test, and records which test failed in `target/mutations/results.md`.
//!
//! - [`patch`] reads a patch and its header.
//! - [`promises`] reads the promises, and the names of their tests, from tests/promises.md.
//! - [`tree`] copies the sources and applies a patch to the copy.
//! - [`run`] builds a broken copy and runs a test.
//! - [`table`] keeps the results.
//! - [`claims`] checks that each promise has a claim.
//! - [`variants`] lists the patches that the simulation has to notice.
#![forbid(unsafe_code)]

pub mod claims;
pub mod patch;
pub mod promises;
pub mod run;
pub mod table;
pub mod tree;
pub mod variants;

use std::path::{Path, PathBuf};

/// The repository's root.
///
/// # Panics
/// If the sources are no longer where this program was built from.
#[must_use]
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("the repository's root")
}
