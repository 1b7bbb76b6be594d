//! The manager: how one is set up, and what it offers.
//!
//! - `handle` is [`LockManager`], which every lock of a program goes through.
//! - `holders` are the questions to a manager about the holders of its keys, and how it breaks a lock.
//! - `overrides` are the settings of a builder or a URL that differ from the defaults.
//! - `url` finds the store that a URL names.
//! - `builder` makes a manager: the constructors, and the builder behind them.
//! - `default` finds the manager of a call that names none, and shuts it down.
//! - `registry` knows all managers of the process.

mod builder;
mod default;
mod handle;
mod holders;
mod overrides;
mod registry;
mod url;

pub use builder::LockManagerBuilder;
pub use default::{HasManager, current_manager, drain, set_default, shutdown, with_manager};
pub use handle::LockManager;
pub use holders::HolderStream;
pub use url::parse_duration;
