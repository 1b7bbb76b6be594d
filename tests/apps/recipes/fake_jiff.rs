//! A wall clock that starts at a fixed time, and can jump ahead of tokio's clock. It replaces the `jiff` crate in the previous
//! release's nightly job, and the clock of `spawn_cron`.

use std::{cell::Cell, time::Duration};

use distlock::LockManager;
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

pub(super) fn micros() -> u64 {
    Timestamp::now().as_microsecond().unsigned_abs()
}

/// Calls `start` just before the latest 03:00 of the initial clock, so that the nightly job that it spawns runs at once.
pub(super) fn start_before_the_last_night(locks: &LockManager, start: impl FnOnce()) {
    let before: jiff::Timestamp = "2026-01-01T02:59:59.999Z".parse().unwrap();
    locks.set_cron_clock(move || before.as_microsecond().unsigned_abs());
    start();
    locks.set_cron_clock(micros);
}
