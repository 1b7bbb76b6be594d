//! Replaces the `chrono` crate in the nightly job, with a wall clock that starts at a fixed time, and can jump ahead of
//! tokio's clock.

use std::{cell::Cell, time::Duration};

use tokio::time::Instant;

type Time = chrono::DateTime<chrono::Utc>;

thread_local! {
    /// A wall-clock time, and tokio's time at that moment.
    static ORIGIN: Cell<(Time, Instant)> =
        Cell::new(("2026-01-01T21:00:00Z".parse().unwrap(), Instant::now()));
}

pub(super) struct Utc;

impl Utc {
    pub(super) fn now() -> Time {
        let (time, instant) = ORIGIN.get();
        time + instant.elapsed()
    }
}

/// Makes the recipe's `DateTime<Utc>` the real type, although its `Utc` is not.
pub(super) type DateTime<Z> = <Z as Zone>::Time;

pub(super) trait Zone {
    type Time;
}

impl Zone for Utc {
    type Time = Time;
}

/// Advances the wall clock but not tokio's clock, as a suspend does on Linux.
pub(super) fn suspend(duration: Duration) {
    ORIGIN.set((Utc::now() + duration, Instant::now()));
}
