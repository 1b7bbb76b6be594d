//! The completion records that a transaction stores together with its work.

use std::sync::Arc;

use super::commit_value::CommitValue;
use crate::engine::lease::{Lease, Progress};

/// A completion record for `distlock.done` to store.
pub(super) struct Record {
    pub(super) lease: Arc<Lease>,
    /// Whether the record holds the result that `distlock.done` gets.
    pub(super) takes_result: bool,
}

impl Record {
    pub(super) fn leave_to_transaction(&self, progress: Progress) {
        if let Some(state) = &self.lease.ticket {
            state.leave_record_to_transaction(progress);
        }
    }
}

/// Decides which records take `value`, and returns its JSON if any record does.
///
/// The caller has chosen `value` for the first record. Another record only takes a value of the function's result type,
/// because `()` would be replayed as `None`, for example.
#[cfg(feature = "replay")]
pub(super) fn assign_result<V: CommitValue>(records: &mut [Record], value: &V) -> Option<String> {
    let mut result = None;
    for (place, record) in records.iter_mut().enumerate() {
        let replay = record.lease.ticket.as_ref().and_then(|state| state.replay.get());
        let replay = replay.filter(|replay| place == 0 || replay.value_type == std::any::type_name::<V>());
        let json = replay.and_then(|replay| value.to_json(replay.max_bytes));
        record.takes_result = json.is_some();
        result = result.or(json);
    }
    result
}

/// Returns what `distlock.done` has stored in a record with `replay`.
#[cfg(feature = "replay")]
pub(super) fn payload(record: &Record, json: Option<&str>) -> Option<String> {
    let fingerprint = &record.lease.ticket.as_ref()?.replay.get()?.fingerprint;
    Some(match json.filter(|_| record.takes_result) {
        Some(json) => format!("{fingerprint}\n{json}"),
        None => fingerprint.clone(),
    })
}

#[cfg(not(feature = "replay"))]
pub(super) fn assign_result<V: CommitValue>(_: &mut [Record], value: &V) -> Option<String> {
    value.to_json(0)
}

#[cfg(not(feature = "replay"))]
pub(super) fn payload(_: &Record, _: Option<&str>) -> Option<String> {
    None
}
