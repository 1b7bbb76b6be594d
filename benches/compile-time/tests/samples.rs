//! The code that the benchmark generates still compiles, with every kind of function and route.
//!
//! The benchmark builds its own copy of the dependencies, which takes minutes. These samples share the workspace's.

#![allow(clippy::all, reason = "the code is generated")]

include!(concat!(env!("OUT_DIR"), "/samples.rs"));
