//! The wall clock, in the form that the shared rules use.
//!
//! The files store microseconds since 1970, and the rules calculate with [`Instant`]s. An arbitrary instant stands
//! for 1970, so conversions are exact. These instants must never be compared with `Instant::now()`.

use std::{sync::LazyLock, time::Duration};

use tokio::time::Instant;

use crate::types::clock::WallClock;

static EPOCH: LazyLock<Instant> = LazyLock::new(|| std::time::Instant::now().into());

pub(super) fn now() -> Instant {
    from_micros(WallClock::default().micros())
}

/// Converts a past instant of the caller's clock.
pub(super) fn from_callers(instant: Instant) -> Instant {
    let (elapsed, now) = (instant.elapsed(), now());
    now.checked_sub(elapsed).unwrap_or(now)
}

/// Subtracts a duration, but not beyond 1970.
pub(super) fn earlier_by(instant: Instant, duration: Duration) -> Instant {
    from_micros(to_micros(instant).saturating_sub(duration_to_micros(duration)))
}

pub(super) fn from_micros(micros: u64) -> Instant {
    *EPOCH + Duration::from_micros(micros)
}

pub(super) fn to_micros(instant: Instant) -> u64 {
    duration_to_micros(instant.saturating_duration_since(*EPOCH))
}

pub(super) fn duration_to_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
