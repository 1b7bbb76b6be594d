//! The attribute and the test helpers.
//!
//! Each topic is a folder next to this file. Topics share a binary, because every binary compiles the generic
//! code of distlock, tokio and the drivers again.

mod attribute;
#[cfg(all(feature = "actix-web", feature = "testing"))]
mod testing;
