//! Checks the record of a soak against the guarantees.

use super::{
    calls::SEVERAL_KEYS,
    load::{FEW_PERMITS, FIRST_EXTRA_KEY, Load, PERMITS},
    record::Record,
};
use crate::judge::{Forgotten, Violation, judge, judge_readers, judge_terms, once};

/// Returns each violation in the record.
pub(super) fn violations(record: &Record, load: Load) -> Vec<Violation> {
    let forgotten = with_permits(&record.forgotten, load);
    let mut found = record.broken.clone();
    found.extend(judge(&record.held, &forgotten));
    found.extend(judge_readers(&record.readers, &record.held, &forgotten));
    found.extend(judge_terms(load.leader_key(), &record.terms, &forgotten));
    let Record { runs, skips, lost_records, unreplicated, .. } = record;
    found.extend(once::judge_with_failovers(runs, skips, lost_records, unreplicated));

    // Each permit has at most one holder, so only a permit with too high a number could exceed the limit.
    if let Some(held) =
        record.held.iter().find(|held| (load.all_locks()..FIRST_EXTRA_KEY).contains(&held.key))
    {
        let text = format!("more than {PERMITS} permits were granted: {held:?}");
        found.push(Violation { key: held.key, times: vec![held.from], text });
    }
    found
}

/// Returns the locks that nobody has acquired since the last fault ended at `at_peace`, and the
/// [missing events](missing_events).
pub(super) fn missing_grants(record: &Record, load: Load, at_peace: u64) -> Vec<String> {
    let mut found = Vec::new();
    // The higher permits of both kinds are only used while the semaphore is nearly full, which a slow host prevents.
    let is_always_used = |lock: &u64| matches!(lock.saturating_sub(load.semaphore_key()), ..FEW_PERMITS | 64);
    for key in (0..load.all_locks()).filter(is_always_used) {
        if !record.held.iter().any(|held| held.key == key && held.leased > at_peace) {
            found.push(format!("nobody got key {key} after the faults"));
        }
    }
    if !load.is_quorum && !record.readers.iter().any(|reader| reader.leased > at_peace) {
        found.push("no reader got its key after the faults".to_owned());
    }
    found.extend(missing_events(record, load));
    found
}

/// Returns the events that the record lacks. Without them, some checks would pass without checking anything.
pub(super) fn missing_events(record: &Record, load: Load) -> Vec<String> {
    let mut missing = Vec::new();
    if !record.counts.contains_key(SEVERAL_KEYS) {
        missing.push("nobody got several keys".to_owned());
    }
    if load.is_quorum {
        return missing;
    }
    for key in [load.once_key(), load.replay_key()] {
        if !record.skips.iter().any(|skip| skip.key == key) {
            missing.push(format!("nobody found a completion record for key {key}"));
        }
    }
    let mut readers: Vec<_> = record.readers.iter().filter(|reader| reader.from < reader.to).collect();
    readers.sort_unstable_by_key(|reader| reader.from);
    if !readers.windows(2).any(|pair| pair[0].overlaps(pair[1])) {
        missing.push("no two readers ever held their key together".to_owned());
    }
    missing
}

/// A server that loses the semaphore's key loses all of its permits.
fn with_permits(forgotten: &[Forgotten], load: Load) -> Vec<Forgotten> {
    let mut all = forgotten.to_vec();
    for loss in forgotten.iter().filter(|loss| loss.key == load.semaphore_key()) {
        all.extend((1..PERMITS).map(|permit| Forgotten { key: loss.key + permit, ..*loss }));
    }
    all
}
