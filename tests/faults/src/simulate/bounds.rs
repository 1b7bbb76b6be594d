//! How long things may take in a schedule.

use super::{
    history::History,
    plan::{Wait, seconds},
};

/// A bound for what may go on while a live call waits for a key.
pub(super) struct Bound {
    pub(super) what: &'static str,
    /// The longest time for which it went on, in us.
    pub(super) longest: u64,
    /// The longest time for which it may go on, in ms.
    most: u64,
}

/// Less than the shortest time after which a waiter repeats its request without a notification, in ms.
/// [`History::judge_waiting`] has a tighter bound for each call.
const BELOW_HEARTBEAT: u64 = 900;

/// How long a fault can delay a call with `once`, so that late records go first, in us.
pub(super) const RECORDS_PAUSE: u64 = 5_000_000;

/// The bounds that hold in a schedule, by its faults.
pub(super) fn of(history: &History) -> impl Iterator<Item = Bound> {
    let (plan, longest) = (&history.plan, history.longest());
    let bound = |what, longest, most| Some(Bound { what, longest, most });
    let free = if plan.is_quiet() {
        bound("free while a live call waited, without faults", longest.free, BELOW_HEARTBEAT)
    } else {
        // Waiters that are gone may have to be passed over.
        bound("free while a live call waited, after the faults", longest.free, 5000)
    };
    let in_vain = if plan.is_mild() {
        bound("held after its body, where no fault delays a release", longest.in_vain, 300)
    } else if plan.is_prompt() {
        bound("held after its body, where a release that failed is sent again", longest.in_vain, 1300)
    } else {
        None
    };
    let unused = if plan.leaves_leases() {
        None
    } else if plan.is_quiet() {
        bound("not used while a live call waited, without faults", longest.unused, BELOW_HEARTBEAT)
    } else {
        // What two such waiters cost: the second one may be handed the key just before it has been silent for
        // long enough to be passed over.
        bound("not used while a live call waited, while no fault went on", longest.unused, 6500)
    };
    [free, in_vain, unused].into_iter().flatten()
}

/// The longest that an attempt takes apart from its waiting, in s: making connections, and answers that do not
/// come.
const ATTEMPT: u64 = 6;

/// Judges all bounds, and how long calls have waited and released.
pub(super) fn judge(history: &mut History) {
    let late = of(history).filter(|bound| bound.longest / 1000 > bound.most);
    let mut late: Vec<_> =
        late.map(|bound| format!("a key was {} for {} ms", bound.what, bound.longest / 1000)).collect();
    for (id, call) in history.calls.iter().enumerate() {
        let returned = call.returned.map(|when| when.at);
        let waits = match call.plan.wait {
            Wait::None => Some(0),
            Wait::For(ms) => Some(ms * 1000),
            Wait::Forever => None,
        };
        let outages = call.plan.once.map_or(0, |_| history.plan.faults.len() + history.plan.stops.len());
        let waits = waits.map(|waits| waits + outages as u64 * RECORDS_PAUSE);
        let got = call.granted.as_ref().map(|granted| granted.when.at).or(returned);
        let waited = ("waited", Some(call.started.at), got, waits);
        let released =
            ("been released", call.ended.map(|when| when.at), returned, Some(call.plan.ttl * 1000));
        for (what, from, until, most) in [waited, released] {
            let (Some(from), Some(until), Some(most)) = (from, until, most) else { continue };
            let took = until - from;
            if took > most + seconds(ATTEMPT) + history.stood_still(call.process, from, until) {
                late.push(format!("call {id} has {what} for {} ms", took / 1000));
            }
        }
    }
    for late in late {
        history.violated(late);
    }
}
