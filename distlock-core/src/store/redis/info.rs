//! Reads the fields of a reply to `INFO`.

use std::time::Duration;

/// Parses the server's uptime. The server subtracts two timestamps that are truncated to whole seconds, so
/// the value can be up to a second too high.
pub(super) fn uptime(info: &str) -> Option<Duration> {
    field(info, "uptime_in_seconds")?.parse().ok().map(Duration::from_secs)
}

/// Returns the run ID from an `INFO server` reply.
pub(super) fn run_id(info: &str) -> Option<&str> {
    field(info, "run_id").filter(|run_id| !run_id.is_empty())
}

/// Returns a field from an `INFO` reply.
pub(super) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|text| text.trim().strip_prefix(name)?.strip_prefix(':'))
}
