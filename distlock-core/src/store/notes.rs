//! What was found out about keys a short time ago.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::atomic::{AtomicBool, Ordering},
};

use tokio::time::Instant;

use crate::sync::Mutex;

/// How many notes are kept at the most.
const MOST: usize = 1024;

/// Notes, each of which counts until its time is over. Any note may be forgotten earlier.
pub(super) struct Notes<K, V> {
    /// Whether there may be any: without them a call takes no lock and reads no clock. Set by each note,
    /// cleared by the first question after the latest note has lapsed.
    any: AtomicBool,
    noted: Mutex<Noted<K, V>>,
}

struct Noted<K, V> {
    notes: HashMap<K, Note<V>>,
    /// When the last of them lapses.
    latest: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Note<V> {
    value: V,
    until: Instant,
}

impl<K, V> Default for Notes<K, V> {
    fn default() -> Self {
        let noted = Noted { notes: HashMap::new(), latest: None };
        Self { any: AtomicBool::new(false), noted: Mutex::new(noted) }
    }
}

impl<K: Clone + Eq + Hash, V: Copy> Notes<K, V> {
    pub(super) fn note(&self, key: &K, value: V, now: Instant, until: Instant) {
        self.change(key, now, |_| Some((value, until)));
    }

    /// Replaces the note about a key by what `change` makes of it.
    pub(super) fn change(
        &self,
        key: &K,
        now: Instant,
        change: impl FnOnce(Option<V>) -> Option<(V, Instant)>,
    ) {
        let mut noted = self.noted.lock();
        let Noted { notes, latest } = &mut *noted;
        let before = notes.get(key).filter(|note| now < note.until).map(|note| note.value);
        let Some((value, until)) = change(before) else {
            notes.remove(key);
            return;
        };
        if notes.len() >= MOST {
            notes.retain(|_, note| now < note.until);
            if notes.len() >= MOST {
                notes.clear();
            }
        }
        notes.insert(key.clone(), Note { value, until });
        *latest = (*latest).max(Some(until));
        self.any.store(true, Ordering::Relaxed);
    }

    pub(super) fn forget(&self, key: &K) {
        if self.any.load(Ordering::Relaxed) {
            self.noted.lock().notes.remove(key);
        }
    }

    /// The note about a key, if it still counts.
    pub(super) fn get(&self, key: &K, now: impl FnOnce() -> Instant) -> Option<V> {
        if !self.any.load(Ordering::Relaxed) {
            return None;
        }
        let (now, mut noted) = (now(), self.noted.lock());
        if noted.latest.is_none_or(|latest| latest <= now) {
            noted.notes.clear();
            self.any.store(false, Ordering::Relaxed);
        }
        noted.notes.get(key).filter(|note| now < note.until).map(|note| note.value)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const TIME: Duration = Duration::from_secs(5);

    #[test]
    fn a_note_counts_until_its_time_is_over() {
        let (notes, now) = (Notes::default(), Instant::now());
        assert_eq!(notes.get(&1, || panic!("the clock is read only where it is needed")), None);
        notes.note(&1, 'a', now, now + TIME);
        let just_before = now + TIME - Duration::from_millis(1);
        assert_eq!(notes.get(&1, || just_before), Some('a'));
        assert_eq!(notes.get(&2, || just_before), None);
        assert_eq!(notes.get(&1, || now + TIME), None);
        assert_eq!(notes.get(&1, || panic!("no note is left")), None);
        notes.note(&1, 'b', now, now + TIME);
        notes.forget(&1);
        assert_eq!(notes.get(&1, || now), None);
    }

    #[test]
    fn the_number_of_notes_is_bounded() {
        let (notes, now) = (Notes::default(), Instant::now());
        for number in 0..10 * MOST {
            notes.note(&number, (), now, now + TIME);
            assert_eq!(notes.get(&number, || now), Some(()));
        }
        assert!(notes.noted.lock().notes.len() <= MOST);
    }
}
