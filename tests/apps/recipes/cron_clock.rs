//! A wall clock for `spawn_cron` that starts at a fixed time, and follows tokio's clock.

use std::cell::Cell;

use distlock::LockManager;
use jiff::Timestamp;
use tokio::time::Instant;

thread_local! {
    /// A wall-clock time, and tokio's time at that moment.
    static ORIGIN: Cell<(Timestamp, Instant)> = Cell::new(("2026-01-01T21:00:00Z".parse().unwrap(), Instant::now()));
}

/// Sets the wall clock.
pub(super) fn set(time: &str) {
    ORIGIN.set((time.parse().unwrap(), Instant::now()));
}

pub(super) fn micros() -> u64 {
    let (time, instant) = ORIGIN.get();
    (time + instant.elapsed()).as_microsecond().unsigned_abs()
}

/// Calls `start` just before the latest 03:00 of the initial clock, so that the nightly job that it spawns runs at once.
pub(super) fn start_before_the_last_night(locks: &LockManager, start: impl FnOnce()) {
    let before: Timestamp = "2026-01-01T02:59:59.999Z".parse().unwrap();
    locks.set_cron_clock(move || before.as_microsecond().unsigned_abs());
    start();
    locks.set_cron_clock(micros);
}
