//! The readers of a key on the server, and the check that they do not starve writers.

use std::collections::BTreeSet;

use super::{History, keys::TRAVELS};
use crate::simulate::{
    plan::KEYS,
    server::data::{Data, Map, Value},
};

/// The fields of a wait queue entry that decide the order.
struct Entry {
    owner: Vec<u8>,
    waited_us: f64,
    is_reader: bool,
}

impl Entry {
    fn parse(entry: &[u8]) -> Option<Self> {
        let fields: Vec<_> = std::str::from_utf8(entry).ok()?.split(' ').collect();
        let [token, label, waited, _, _, permits, _] = fields[..] else { return None };
        let owner = format!("{token} {label}").into_bytes();
        Some(Self { owner, waited_us: waited.parse().ok()?, is_reader: permits == "0" })
    }
}

/// Returns whether a lock with this owner is open to readers.
pub(super) fn is_stand_in(owner: &[u8]) -> bool {
    owner.ends_with(b"-8000-000000000000 readers")
}

/// Returns the owners of a lock's readers.
pub(super) fn on_server(data: &Data, lock: &str) -> BTreeSet<Vec<u8>> {
    sorted_set(data, lock, 's').into_iter().flat_map(Map::keys).cloned().collect()
}

/// Returns the lock's auxiliary key with this letter.
fn sorted_set<'a>(data: &'a Data, lock: &str, letter: char) -> Option<&'a Map> {
    let prefix = format!("{lock}\u{1f}{letter}").into_bytes();
    match data.peek(data.keys().find(|name| name.starts_with(&prefix))?)? {
        Value::Sorted(members) => Some(members),
        Value::Text(_) => None,
    }
}

impl History {
    /// Checks that the command `words` has not admitted a reader ahead of a writer that has waited longer.
    ///
    /// Like the order of other waiters, this is only checked without faults, and allows for the time that a
    /// request is in flight. Call it before [`server_changed`](Self::server_changed).
    pub fn check_new_readers(&mut self, words: &[Vec<u8>], data: &Data) {
        if !self.plan.is_quiet() {
            return;
        }
        // The request comes before the earlier entries of its owner.
        let Some(request) = words.iter().find_map(|word| Entry::parse(word)) else { return };
        #[expect(clippy::cast_precision_loss, reason = "a time in us has fewer than 53 bits")]
        let arrival = data.now as f64 - request.waited_us;
        for key in 0..KEYS {
            let watch = &self.keys[key];
            // `first_is_served` has checked a reader that was handed the lock.
            let had_lease =
                watch.readers.contains(&request.owner) || watch.holder.as_ref() == Some(&request.owner);
            if had_lease || !on_server(data, &watch.lock).contains(&request.owner) {
                continue;
            }
            let mut queue = sorted_set(data, &watch.lock, 'w').into_iter().flatten();
            let has_passed_writer = queue.any(|(entry, queued_at)| {
                arrival - queued_at > TRAVELS && Entry::parse(entry).is_some_and(|entry| !entry.is_reader)
            });
            if has_passed_writer {
                self.violated(format!("a reader of key {key} passed a writer that had waited longer"));
            }
        }
    }
}
