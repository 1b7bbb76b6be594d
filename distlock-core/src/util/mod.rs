//! General utilities, which know nothing about locks.
//!
//! # The modules, in reading order
//! - `json`: serialising results and fingerprints
//! - `backoff`: exponential backoff with jitter
//! - `hex`: hexadecimal encoding
//! - `shortage`: recognising a lack of descriptors, threads or memory
//! - `sys`: randomness, clocks, tasks and connections, with hooks for the simulation
//! - `sync`: a non-poisoning mutex, an awaitable counter and other small utilities

pub(crate) mod backoff;
pub(crate) mod hex;
#[cfg(feature = "replay")]
pub(crate) mod json;
pub(crate) mod shortage;
pub(crate) mod sync;
pub(crate) mod sys;
