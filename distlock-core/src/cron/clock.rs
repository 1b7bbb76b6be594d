//! The wall clock of scheduled jobs.

use std::time::Duration;

use jiff::Timestamp;

use crate::manager::LockManager;

pub(super) fn now(manager: &LockManager) -> Timestamp {
    let micros = manager.state().cron_clock.lock().micros();
    Timestamp::UNIX_EPOCH.checked_add(Duration::from_micros(micros)).unwrap_or(Timestamp::MAX)
}

#[cfg(feature = "testing")]
impl LockManager {
    /// Replaces the wall clock of this manager's scheduled jobs, for this repository's tests. `clock` returns microseconds
    /// since 1970.
    #[doc(hidden)]
    pub fn set_cron_clock(&self, clock: impl Fn() -> u64 + Send + Sync + 'static) {
        *self.state().cron_clock.lock() = crate::types::clock::WallClock::of(clock);
    }
}
