//! Works with the application's tokio runtimes, and with the library's own.
//!
//! # The modules, in reading order
//! - `blocking`: running a future for a synchronous caller
//! - `background`: the runtime on the library's background thread
//! - `per_runtime`: storing one value for each runtime
//! - `attempts`: sharing one attempt to connect between callers
//! - `detached`: running work that must outlive its caller

#[cfg(feature = "redis")]
mod attempts;
mod background;
pub(crate) mod blocking;
#[cfg(feature = "redis")]
mod detached;
mod per_runtime;

#[cfg(feature = "redis")]
pub(crate) use attempts::Attempts;
pub(crate) use background::background_runtime;
pub use background::current_thread_runtime;
#[cfg(feature = "redis")]
pub(crate) use detached::detached;
pub(crate) use per_runtime::PerRuntime;
