//! A copy of the limits in `distlock`, which this crate cannot depend on. `tests/api/attribute/limits.rs` checks
//! that the values match.

use std::time::Duration;

/// The minimum TTL.
pub(crate) const MIN_TTL: Duration = Duration::from_millis(10);
/// The maximum TTL, and the maximum `wait` other than `forever`.
pub(crate) const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 60 * 60);
/// The maximum number of keys in one lock.
pub(crate) const MAX_KEYS: usize = 1000;
/// The maximum length of a key.
pub(crate) const MAX_KEY_BYTES: usize = 4096;
/// The maximum number of permits of a semaphore. A custom store can have a lower limit, which is checked at run time.
pub(crate) const MAX_PERMITS: usize = 10_000;
