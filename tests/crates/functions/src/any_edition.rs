//! The functions that need no web framework. They also compile in editions 2018 and 2021,
//! without a warning: the crates of these editions begin with this file.
#![deny(
    warnings,
    clippy::all,
    clippy::pedantic,
    clippy::nursery,
    rust_2018_idioms,
    rust_2021_compatibility,
    rust_2024_compatibility,
    unused_qualifications
)]
#![allow(
    clippy::manual_async_fn,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "Clippy says it of the same functions without the attribute, too"
)]
#![forbid(unsafe_code)]

pub mod instrumented;
pub mod jobs;
pub mod services;
pub mod signatures;
