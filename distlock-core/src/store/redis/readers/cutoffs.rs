//! Remembers which of this process's waiting readers are ahead of a key's first waiting writer.
//!
//! The server reports that writer's arrival when it grants the key to a reader. The earlier readers can then all
//! send their requests at once, and the later ones need not try.
//!
//! Without this *cutoff*, each writer in a backlog would cost a refused request for every reader behind it. The
//! readers include the cutoff in their requests, so that a slow request does not put them behind that writer.

use std::time::Duration;

use tokio::time::Instant;

use crate::{store::cache::TtlCache, types::key::Key};

/// How long a cutoff is kept. The readers ahead of it normally use it within one round trip.
const CUTOFF_TTL: Duration = Duration::from_secs(5);

/// A time before which no waiting writer arrived, on both clocks.
#[derive(Clone, Copy)]
pub(in crate::store::redis) struct Cutoff {
    pub(in crate::store::redis) local: Instant,
    pub(in crate::store::redis) server_us: u64,
}

/// The latest cutoff of each key.
#[derive(Default)]
pub(in crate::store::redis) struct Cutoffs(TtlCache<Key, Cutoff>);

impl Cutoffs {
    pub(in crate::store::redis) fn get(&self, key: &Key) -> Option<Cutoff> {
        self.0.get(key, Instant::now)
    }

    /// Records the cutoff from a grant. The reader began to wait at `since`, which the server took for
    /// `arrival_us`.
    pub(in crate::store::redis) fn record(&self, key: &Key, server_us: u64, since: Instant, arrival_us: u64) {
        let lead = Duration::from_micros(server_us.saturating_sub(arrival_us));
        let Some(local) = since.checked_add(lead) else { return };
        // A slower request reports the same writer as earlier. That must not exclude readers that already have a turn.
        if self.get(key).is_none_or(|known| known.local < local) {
            let now = Instant::now();
            self.0.insert(key, Cutoff { local, server_us }, now, now + CUTOFF_TTL);
        }
    }
}
