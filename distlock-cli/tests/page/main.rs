//! Tests the `distlock ui` page in a real browser, against a real server under load. `./test.sh ui` installs
//! the browser and runs these tests.

mod access;
mod breaking;
mod browser;
mod connection;
mod double_tap;
mod focus;
mod gateway;
mod jobs;
mod keys;
mod load;
mod looks;
mod pictures;
mod shows;

use std::time::Duration;

/// A generous timeout for anything that should happen immediately.
const SOON: Duration = Duration::from_secs(30);
