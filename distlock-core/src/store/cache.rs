//! Maps whose entries expire. [`TtlCache`] may evict an entry early, and [`SweptMap`] never does.

use std::{hash::Hash, sync::atomic::Ordering};

use tokio::time::Instant;

use crate::util::{
    sync::{AtomicBool, Mutex},
    sys::HashMap,
};

/// The capacity of a [`TtlCache`].
const MAX_ENTRIES: usize = 1024;

/// A bounded cache with an expiry time for each entry. Entries may be evicted early, so use it only for
/// hints.
pub(super) struct TtlCache<K, V> {
    /// Whether the cache may have entries. While this is false, a lookup takes no lock and reads no clock.
    /// Set by every insert, and cleared by the first lookup after all entries have expired.
    any: AtomicBool,
    state: Mutex<State<K, V>>,
}

struct State<K, V> {
    /// The values and their expiry times.
    entries: HashMap<K, (V, Instant)>,
    /// When the last entry expires.
    latest: Option<Instant>,
}

impl<K, V> Default for TtlCache<K, V> {
    fn default() -> Self {
        let state = State { entries: HashMap::default(), latest: None };
        Self { any: AtomicBool::new(false), state: Mutex::new(state) }
    }
}

impl<K: Clone + Eq + Hash, V: Clone> TtlCache<K, V> {
    pub(super) fn insert(&self, key: &K, value: V, now: Instant, until: Instant) {
        let State { entries, latest } = &mut *self.state.lock();
        if entries.len() >= MAX_ENTRIES {
            entries.retain(|_, (_, until)| now < *until);
            if entries.len() >= MAX_ENTRIES {
                entries.clear();
            }
        }
        entries.insert(key.clone(), (value, until));
        *latest = (*latest).max(Some(until));
        self.any.store(true, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, key: &K) {
        if self.any.load(Ordering::Relaxed) {
            self.state.lock().entries.remove(key);
        }
    }

    /// Returns the key's value, unless it has expired or been evicted.
    pub(super) fn get(&self, key: &K, now: impl FnOnce() -> Instant) -> Option<V> {
        if !self.any.load(Ordering::Relaxed) {
            return None;
        }
        let (now, mut state) = (now(), self.state.lock());
        if state.latest.is_none_or(|latest| latest <= now) {
            state.entries.clear();
            self.any.store(false, Ordering::Relaxed);
        }
        let (value, until) = state.entries.get(key)?;
        (now < *until).then(|| value.clone())
    }
}

/// A map that removes stale entries during inserts. It is for values that become stale without any
/// notification, for example when a lease expires or a runtime shuts down.
pub(super) struct SweptMap<K, V> {
    pub(super) values: HashMap<K, V>,
    /// The size that triggers the next sweep. Updated by each sweep.
    sweep_at: usize,
}

const FIRST_SWEEP_AT: usize = 64;

impl<K, V> Default for SweptMap<K, V> {
    fn default() -> Self {
        Self { values: HashMap::default(), sweep_at: FIRST_SWEEP_AT }
    }
}

impl<K: Eq + Hash, V> SweptMap<K, V> {
    /// Inserts a value. If the map has doubled in size since the last sweep, first removes the stale entries.
    pub(super) fn insert(&mut self, key: K, value: V, is_over: impl Fn(&mut V) -> bool) {
        if self.values.len() >= self.sweep_at {
            self.values.retain(|_, value| !is_over(value));
            self.sweep_at = (self.values.len() * 2).max(FIRST_SWEEP_AT);
        }
        self.values.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const TIME: Duration = Duration::from_secs(5);

    #[test]
    fn an_entry_is_returned_until_it_expires() {
        let (cache, now) = (TtlCache::default(), Instant::now());
        assert_eq!(cache.get(&1, || panic!("the clock is read only where it is needed")), None);
        cache.insert(&1, 'a', now, now + TIME);
        let just_before = now + TIME - Duration::from_millis(1);
        assert_eq!(cache.get(&1, || just_before), Some('a'));
        assert_eq!(cache.get(&2, || just_before), None);
        assert_eq!(cache.get(&1, || now + TIME), None);
        assert_eq!(cache.get(&1, || panic!("no note is left")), None);
        cache.insert(&1, 'b', now, now + TIME);
        cache.remove(&1);
        assert_eq!(cache.get(&1, || now), None);
    }

    #[test]
    fn the_number_of_entries_is_bounded() {
        let (cache, now) = (TtlCache::default(), Instant::now());
        for number in 0..10 * MAX_ENTRIES {
            cache.insert(&number, (), now, now + TIME);
            assert_eq!(cache.get(&number, || now), Some(()));
        }
        assert!(cache.state.lock().entries.len() <= MAX_ENTRIES);
    }

    #[test]
    fn expired_entries_use_bounded_memory() {
        let mut map = SweptMap::default();
        for number in 0..100 * FIRST_SWEEP_AT {
            map.insert(number, number, |value| *value > 10);
            assert!(map.values.len() <= FIRST_SWEEP_AT);
        }
        assert_eq!(map.values.get(&10), Some(&10));
    }
}
