//! Replaces the `jiff` crate in the nightly job, with a wall clock that starts at a fixed time, and can jump ahead of
//! tokio's clock.

use std::{cell::Cell, time::Duration};

pub(super) use jiff::{ZonedDateTime, tz};
use tokio::time::Instant;

thread_local! {
    /// A wall-clock time, and tokio's time at that moment.
    static ORIGIN: Cell<(jiff::Timestamp, Instant)> =
        Cell::new(("2026-01-01T21:00:00Z".parse().unwrap(), Instant::now()));
}

pub(super) struct Timestamp;

impl Timestamp {
    pub(super) fn now() -> jiff::Timestamp {
        let (time, instant) = ORIGIN.get();
        time + instant.elapsed()
    }
}

/// Sets the wall clock.
pub(super) fn set(time: &str) {
    ORIGIN.set((time.parse().unwrap(), Instant::now()));
}

/// Advances the wall clock but not tokio's clock, as a suspend does on Linux.
pub(super) fn suspend(duration: Duration) {
    ORIGIN.set((Timestamp::now() + duration, Instant::now()));
}
