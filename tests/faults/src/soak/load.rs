//! The keys of a soak, and how the workers lock them.

use std::time::Duration;

/// The two limits with which calls use the semaphore's key. The larger one needs Redis's permit set.
pub(super) const FEW_PERMITS: u64 = 3;
pub(super) const PERMITS: u64 = 72;

/// Keys from this number on are only used by the partition test's additional tasks.
pub(super) const FIRST_EXTRA_KEY: u64 = 100_000;
/// Keys from this number on are jobs, whose completion records outlast the test.
pub(super) const FIRST_JOB_KEY: u64 = 1_000_000;

/// Returns the lock key with this number.
pub(super) fn name(key: u64) -> String {
    format!("soak:{key}")
}

/// Returns the window of a key with `once`. Except for jobs, it is short enough for several runs in a short soak.
pub(super) fn window(key: u64) -> Duration {
    if key >= FIRST_JOB_KEY { Duration::from_secs(3600) } else { Duration::from_millis(700) }
}

/// What the workers lock. All times are in ms.
///
/// Keys are numbered. The plain keys come first, followed by one key each for leaders, `once`, `replay`,
/// `shared` and `permits`.
#[derive(Clone, Copy)]
pub(super) struct Load {
    /// How many plain keys there are. Calls lock one of them, or several with `lock_all`.
    pub(super) keys: u64,
    /// How many of the keys are locked with fencing tokens: the first ones.
    pub(super) fenced: u64,
    pub(super) ttl: u64,
    /// The ttl of each third key.
    pub(super) long_ttl: u64,
    /// How long one call in four waits.
    pub(super) patience: u64,
    /// The longest time that a call may take: some faults one after the other.
    pub(super) service: u64,
    /// A quorum supports neither `once`, `replay`, `shared` nor `permits`.
    pub(super) is_quorum: bool,
}

impl Load {
    /// The same as words of a command line.
    pub(super) fn to_words(self) -> [String; 7] {
        let Self { keys, fenced, ttl, long_ttl, patience, service, is_quorum } = self;
        [keys, fenced, ttl, long_ttl, patience, service, is_quorum.into()].map(|number| number.to_string())
    }

    /// The reverse of [`to_words`](Self::to_words).
    pub(super) fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let &[keys, fenced, ttl, long_ttl, patience, service, is_quorum] = numbers else { return None };
        Some(Self { keys, fenced, ttl, long_ttl, patience, service, is_quorum: is_quorum == 1 })
    }

    pub(super) fn leader_key(self) -> u64 {
        self.keys
    }

    pub(super) fn once_key(self) -> u64 {
        self.keys + 1
    }

    pub(super) fn replay_key(self) -> u64 {
        self.keys + 2
    }

    /// The key of readers and writers.
    pub(super) fn shared_key(self) -> u64 {
        self.keys + 3
    }

    /// The semaphore's key is the last one, so that permit `n` can be judged as the lock `semaphore_key() + n`.
    pub(super) fn semaphore_key(self) -> u64 {
        self.keys + 4
    }

    /// How many keys of all kinds the servers see.
    pub(super) fn all_keys(self) -> u64 {
        1 + if self.is_quorum { self.leader_key() } else { self.semaphore_key() }
    }

    /// How many locks are judged: every key, and every further permit.
    pub(super) fn all_locks(self) -> u64 {
        self.all_keys() + if self.is_quorum { 0 } else { PERMITS - 1 }
    }
}
