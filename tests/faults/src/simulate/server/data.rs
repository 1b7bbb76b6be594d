//! What a server keeps: strings and sorted sets, each until its time is over.

use std::collections::BTreeMap;

use super::resp::Reply;

/// The members of a sorted set with their scores.
pub type Map = BTreeMap<Vec<u8>, f64>;

/// A value.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Text(Vec<u8>),
    Sorted(Map),
}

/// A value with its end, in ms by the server's clock.
#[derive(Clone, Debug)]
struct Entry {
    value: Value,
    ends: Option<u64>,
}

/// The keys and values.
#[derive(Clone, Debug, Default)]
pub struct Data {
    entries: BTreeMap<Vec<u8>, Entry>,
    /// The server's clock, in us since 1970.
    pub now: u64,
    /// How many changes there were.
    pub version: usize,
    /// The keys that the latest command has changed, for those who track them.
    pub changed: Vec<Vec<u8>>,
    /// The last time (ms) at which every key was looked at.
    lapsed_at: u64,
}

impl Data {
    fn now_ms(&self) -> u64 {
        self.now / 1000
    }

    /// Removes the key if its time is over.
    fn lapse(&mut self, key: &[u8]) {
        let now = self.now_ms();
        if self.entries.get(key).is_some_and(|entry| entry.ends.is_some_and(|ends| now > ends)) {
            self.entries.remove(key);
            self.changed.push(key.to_vec());
        }
    }

    /// Removes every key whose time is over.
    pub fn lapse_all(&mut self) {
        let now = self.now_ms();
        if std::mem::replace(&mut self.lapsed_at, now) == now {
            return;
        }
        let over =
            |(key, entry): (&Vec<u8>, &Entry)| entry.ends.filter(|ends| now > *ends).map(|_| key.clone());
        let over: Vec<_> = self.entries.iter().filter_map(over).collect();
        self.entries.retain(|_, entry| entry.ends.is_none_or(|ends| now <= ends));
        self.changed.extend(over);
    }

    /// The names of all keys.
    pub fn keys(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.entries.keys()
    }

    /// A key that does not lapse.
    pub fn endless(&self) -> Option<&Vec<u8>> {
        self.entries.iter().find(|(_, entry)| entry.ends.is_none()).map(|(key, _)| key)
    }

    /// When the first key lapses, in ms by the server's clock.
    pub fn next_end(&self) -> Option<u64> {
        self.entries.values().filter_map(|entry| entry.ends).min()
    }

    /// The value of a key, without the removal of a key whose time is over.
    pub fn peek(&self, key: &[u8]) -> Option<&Value> {
        let entry = self.entries.get(key)?;
        entry.ends.is_none_or(|ends| self.now_ms() <= ends).then_some(&entry.value)
    }

    /// The owner in a lock's value. A mark may follow it, which says that somebody may wait.
    pub fn owner_of(&self, lock: &[u8]) -> Option<Vec<u8>> {
        let Value::Text(value) = self.peek(lock)? else { return None };
        let mark = value.windows(2).rposition(|two| two == b" +");
        Some(value[..mark.unwrap_or(value.len())].to_vec())
    }

    /// Returns the owner of a permit that is stored under `name`, and the end of its lease in us by the server's
    /// clock. `name` is a lock, or a permit set.
    pub fn lease_of(&self, name: &[u8], permit: usize) -> Option<(Vec<u8>, u64)> {
        let Value::Sorted(members) = self.peek(name)? else {
            return Some((self.owner_of(name)?, self.ends(name)? * 1000));
        };
        let whole = |score: &f64| format!("{}", score.floor()).parse::<u64>().ok();
        let ends = whole(members.get(permit.to_string().as_bytes())?).filter(|ends| *ends >= self.now)?;
        let (owner, _) = members.iter().find(|(_, score)| whole(score) == Some(permit as u64))?;
        Some((owner.clone(), ends.min(self.ends(name)? * 1000)))
    }

    /// When a key ends, in ms by the server's clock; `None` for never, and for no key.
    pub fn ends(&self, key: &[u8]) -> Option<u64> {
        self.entries.get(key)?.ends
    }

    /// The value of a key.
    pub fn get(&mut self, key: &[u8]) -> Option<&mut Value> {
        self.lapse(key);
        self.entries.get_mut(key).map(|entry| &mut entry.value)
    }

    /// A key's text.
    ///
    /// # Errors
    /// The key has another type.
    pub fn text(&mut self, key: &[u8]) -> Result<Option<&Vec<u8>>, Reply> {
        match self.get(key) {
            Some(Value::Text(text)) => Ok(Some(text)),
            None => Ok(None),
            Some(_) => Err(Reply::wrong_type()),
        }
    }

    /// Reads a sorted set, which is empty if it is missing.
    ///
    /// # Errors
    /// The key has another type.
    pub fn read<T>(&mut self, key: &[u8], read: impl FnOnce(&Map) -> T) -> Result<T, Reply> {
        match self.get(key) {
            Some(Value::Sorted(members)) => Ok(read(members)),
            None => Ok(read(&Map::new())),
            Some(_) => Err(Reply::wrong_type()),
        }
    }

    /// Changes a sorted set, which is made if it is missing and removed if it is empty afterwards.
    ///
    /// # Errors
    /// The key has another type.
    pub fn change<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Map) -> T) -> Result<T, Reply> {
        self.lapse(key);
        let entry = self.entries.entry(key.to_vec());
        let entry = entry.or_insert_with(|| Entry { value: Value::Sorted(Map::new()), ends: None });
        let Value::Sorted(map) = &mut entry.value else { return Err(Reply::wrong_type()) };
        let changed = change(map);
        if map.is_empty() {
            self.entries.remove(key);
        }
        self.changed.push(key.to_vec());
        Ok(changed)
    }

    /// Sets a key to a text, until `ends` (ms by the server's clock).
    pub fn set(&mut self, key: &[u8], text: Vec<u8>, ends: Option<u64>) {
        self.entries.insert(key.to_vec(), Entry { value: Value::Text(text), ends });
        self.changed.push(key.to_vec());
    }

    /// Removes a key. Answers whether it was there.
    pub fn delete(&mut self, key: &[u8]) -> bool {
        self.lapse(key);
        let was_there = self.entries.remove(key).is_some();
        if was_there {
            self.changed.push(key.to_vec());
        }
        was_there
    }

    /// What is left of a key, in ms; -1 for a key without end, -2 for none.
    pub fn remaining(&mut self, key: &[u8]) -> i64 {
        self.lapse(key);
        match self.entries.get(key).map(|entry| entry.ends) {
            None => -2,
            Some(None) => -1,
            Some(Some(ends)) => i64::try_from(ends.saturating_sub(self.now_ms())).unwrap_or(i64::MAX),
        }
    }

    /// Lets a key last for `ms` from now. Answers whether it was there.
    pub fn last(&mut self, key: &[u8], ms: i64) -> bool {
        self.lapse(key);
        let Some(ends) = self.now_ms().checked_add_signed(ms) else { return false };
        let now = self.now_ms();
        let Some(entry) = self.entries.get_mut(key) else { return false };
        entry.ends = Some(ends);
        self.changed.push(key.to_vec());
        if ends <= now {
            self.entries.remove(key);
        }
        true
    }

    /// Removes every key.
    pub fn clear(&mut self) {
        self.changed.extend(std::mem::take(&mut self.entries).into_keys());
    }
}

/// The members of a sorted set in their order: by score, and by name where scores are equal.
pub fn in_order(sorted: &Map) -> Vec<(&Vec<u8>, f64)> {
    let mut members: Vec<_> = sorted.iter().map(|(member, score)| (member, *score)).collect();
    members.sort_by(|one, other| one.1.total_cmp(&other.1).then_with(|| one.0.cmp(other.0)));
    members
}
