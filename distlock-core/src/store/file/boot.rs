//! Identifies the machine's current boot.

use std::{
    fs,
    path::Path,
    sync::OnceLock,
    time::{Duration, SystemTime},
};

use uuid::Uuid;

use super::errors;
use crate::{types::error::StoreError, util::shortage::if_available};

const ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Returns the random ID that Linux generates at each boot, or the nil UUID if the system does not provide it.
///
/// The first success is final, because this process compares shards and marks with the ID that it has written to them.
pub(super) fn id() -> Result<Uuid, StoreError> {
    static ID: OnceLock<Uuid> = OnceLock::new();
    if let Some(id) = ID.get() {
        return Ok(*id);
    }
    let text = if_available(fs::read_to_string(ID_FILE))
        .map_err(|error| errors::io("read", Path::new(ID_FILE), error))?;
    let id = text.and_then(|text| Uuid::try_parse(text.trim()).ok()).unwrap_or_default();
    Ok(*ID.get_or_init(|| id))
}

/// Returns when the machine booted, if the system reports it.
pub(super) fn time() -> Option<SystemTime> {
    SystemTime::now().checked_sub(uptime()?)
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn uptime() -> Option<Duration> {
    // Not `/proc/uptime`, which some containers replace with their own age.
    rustix::time::clock_gettime(rustix::time::ClockId::Boottime).try_into().ok()
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn uptime() -> Option<Duration> {
    None
}
