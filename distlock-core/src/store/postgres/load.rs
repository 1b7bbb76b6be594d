//! Estimates whether the connection can renew one more lease.
//!
//! A lease costs nothing until its first renewal, so a store that granted whatever it could would notice too late that
//! it cannot renew them all, and would lose the old leases together with the new ones.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::{
    job::MAX_BATCH_LEN,
    operation::{Action, KeyId, Operation},
    reply::Reply,
};
use crate::{types::limits::RENEWALS_PER_TTL, util::sys::HashMap};

/// The share of the connection's time that renewals may need. The rest is for other operations, and for a server that
/// slows down.
const MAX_RENEWAL_SHARE: f64 = 0.4;

/// How many of the latest batches the estimate of the server's speed is based on.
const SAMPLES: usize = 16;

/// How long a batch counts. Rejected acquires take no new samples, so without a limit a past stall could keep rejecting them.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(5);

/// How often expired leases are looked for. Most leases are released instead.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Load {
    /// The leases that the store has granted, by key and owner.
    leases: HashMap<(KeyId, String), Held>,
    /// The sum over all leases.
    renewals_per_second: f64,
    /// When the latest batches of grants or renewals finished, and how long they took.
    batch_times: VecDeque<(Instant, Duration)>,
    purged_at: Option<Instant>,
}

struct Held {
    renewals_per_second: f64,
    expires_at: Instant,
}

impl Load {
    /// Returns the number of leases, if there is no room for more.
    pub(super) fn overload(&mut self, now: Instant) -> Option<usize> {
        // Rejecting calls would not make a single batch of renewals any faster.
        if self.held(now) <= MAX_BATCH_LEN {
            return None;
        }
        // Batches grow with the load, so near the limit these are the times of full batches. The upper quartile ignores
        // a few stalls, and also the small batches in between.
        let recent = self.batch_times.iter().filter(|(finished, _)| now - *finished < SAMPLE_LIFETIME);
        let mut times: Vec<_> = recent.map(|&(_, took)| took).collect();
        times.sort_unstable_by(|one, other| other.cmp(one));
        let batch_time = times.get((times.len() / 4).max(1))?.as_secs_f64();
        #[expect(clippy::cast_precision_loss, reason = "a small constant")]
        let share = self.renewals_per_second / MAX_BATCH_LEN as f64 * batch_time;
        (share > MAX_RENEWAL_SHARE).then_some(self.leases.len())
    }

    /// Returns the number of leases that have not been released, and had not expired a moment ago.
    pub(super) fn held(&mut self, now: Instant) -> usize {
        if self.purged_at.is_none_or(|at| now - at >= PURGE_INTERVAL) {
            self.purged_at = Some(now);
            self.leases.retain(|_, held| held.expires_at > now);
            self.renewals_per_second = self.leases.values().map(|held| held.renewals_per_second).sum();
        }
        self.leases.len()
    }

    /// Updates the leases after a reply. Returns whether the operation has granted or renewed a lease.
    pub(super) fn on_reply(&mut self, operation: &Operation, reply: &Reply, now: Instant) -> bool {
        let is_held = match operation.action {
            action if action.is_acquire() && reply.is_grant() => true,
            Action::Renew => reply.yes_or_no().unwrap_or(false),
            _ if operation.ends_lease() => false,
            _ => return false,
        };
        let Some(lease) = operation.key_id.zip(operation.owner.clone()) else { return false };
        let replaced = if is_held {
            let ttl = Duration::from_millis(operation.lease_ms.unwrap_or(1).max(1).unsigned_abs());
            let renewals_per_second = f64::from(RENEWALS_PER_TTL) / ttl.as_secs_f64();
            self.renewals_per_second += renewals_per_second;
            self.leases.insert(lease, Held { renewals_per_second, expires_at: now + ttl })
        } else {
            self.leases.remove(&lease)
        };
        self.renewals_per_second -= replaced.map_or(0.0, |held| held.renewals_per_second);
        is_held
    }

    /// Records the duration of a batch that has granted or renewed a lease.
    pub(super) fn on_batch(&mut self, sent: Instant, now: Instant) {
        self.batch_times.truncate(SAMPLES - 1);
        self.batch_times.push_front((now, now - sent));
    }
}
