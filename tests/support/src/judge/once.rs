//! Judges calls with `once` and `replay`: completed work is not repeated, and a replayed result is the stored one.

use super::{Forgotten, Violation};

/// One execution of a locked function with `once`. All times are of one clock, in any unit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Run {
    /// The number of the lock.
    pub key: u64,
    /// Identifies the run among those of its key. With `replay`, it is the function's result.
    pub id: u64,
    /// When the function started, with a valid lease.
    pub started: u64,
    /// When the function succeeded; `None` if it failed, was cancelled, or its process died.
    pub succeeded: Option<u64>,
    /// When the caller learned that the completion record was stored, if it did.
    pub confirmed: Option<u64>,
    /// The minimum lifetime of the completion record, from the success.
    pub window: u64,
}

/// A call that did not run, because it found a completion record.
#[derive(Clone, Copy, Debug, Default)]
pub struct Skip {
    /// The number of the lock.
    pub key: u64,
    /// When the call started.
    pub started: u64,
    /// When the call returned.
    pub returned: u64,
    /// The [`Run::id`] that was replayed; `None` for `LockError::AlreadyDone`.
    pub replayed: Option<u64>,
}

/// Returns each violation: repeated work, a skip without completed work, and an outdated result.
///
/// The documented exceptions are accepted. Work may be repeated if its record is not known to have been
/// stored, or if the server may have `lost` the record or the lease.
#[must_use]
pub fn judge(runs: &[Run], skips: &[Skip], lost: &[Forgotten]) -> Vec<Violation> {
    judge_with_failovers(runs, skips, lost, &[])
}

/// Like [`judge`], with times in which a primary may not have replicated its writes before a failover. Unlike a loss, such a
/// time does not excuse a record that was stored earlier.
#[must_use]
pub fn judge_with_failovers(
    runs: &[Run],
    skips: &[Skip],
    lost: &[Forgotten],
    unreplicated: &[Forgotten],
) -> Vec<Violation> {
    // A replay also proves that the record was stored.
    let stored_by = |run: &Run| {
        let replays = skips.iter().filter(|skip| skip.key == run.key && skip.replayed == Some(run.id));
        replays.map(|skip| skip.returned).chain(run.confirmed).min()
    };
    let may_be_lost = |run: &Run, until: u64| {
        let affects =
            |loss: &&Forgotten| loss.key == run.key && loss.from <= until && loss.noticed >= run.started;
        lost.iter().any(|loss| affects(&loss))
            || unreplicated.iter().filter(affects).any(|loss| stored_by(run).is_none_or(|at| at >= loss.from))
    };
    let stored: Vec<_> = runs.iter().filter_map(|run| Some((run, run.succeeded?, stored_by(run)?))).collect();

    let mut found = Vec::new();
    for &(first, succeeded, stored_by) in &stored {
        // A record that its caller did not confirm may have been stored in the background, after other runs.
        let protected_from = if first.confirmed.is_some() { first.started } else { stored_by };
        for later in runs.iter().filter(|run| run.key == first.key && run.started > protected_from) {
            if later.started < succeeded + first.window && !may_be_lost(first, later.started) {
                let text = format!("completed work was repeated: {first:?} and {later:?}");
                found.push(Violation { key: first.key, times: vec![first.started, later.started], text });
            }
        }
    }
    for skip in skips {
        let explains = |run: &&Run| {
            run.key == skip.key
                && run.succeeded.is_some_and(|succeeded| succeeded <= skip.returned)
                && skip.replayed.is_none_or(|id| id == run.id)
        };
        let Some(source) = runs.iter().find(explains) else {
            let text = format!("a call was skipped without a matching successful run: {skip:?}");
            found.push(Violation { key: skip.key, times: vec![skip.started], text });
            continue;
        };
        let newer = stored.iter().find(|(run, succeeded, stored_by)| {
            // A record can be stored in the background once a newer record has expired.
            let may_be_late = source.confirmed.is_none() && succeeded + run.window <= skip.returned;
            run.key == skip.key && run.started > source.started && *stored_by < skip.started && !may_be_late
        });
        if let Some((newer, ..)) = newer
            && skip.replayed.is_some()
            && !may_be_lost(source, skip.returned)
        {
            let text = format!("an outdated result was replayed: {skip:?} after {newer:?}");
            found.push(Violation { key: skip.key, times: vec![newer.started, skip.started], text });
        }
    }
    found
}
