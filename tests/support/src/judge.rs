//! Judges what the holders of locks have seen: nobody else had the lock, and fencing tokens rise.

use std::{collections::BTreeSet, fmt};

pub mod once;

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq)]
pub struct Violation {
    /// The number of the lock.
    pub key: u64,
    /// When each of the holds, terms, runs or skips that are involved has started. The latest is the violation's time.
    pub times: Vec<u64>,
    /// What has happened.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A lock as its holder had it. All times are of one clock, in any unit.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Held {
    /// The number of the lock.
    pub key: u64,
    /// The fencing token; 0 for none.
    pub token: u64,
    /// The token has to be above those that were seen before this time.
    pub asked: u64,
    /// The begin of the lease, which another task of the process may have begun.
    pub leased: u64,
    /// When the holder had the lock: not at all if both are equal, so that only the token counts.
    pub from: u64,
    /// The end of that time.
    pub to: u64,
}

impl Held {
    /// Ends the hold when the servers may have lost its lease, if the holder could not have noticed.
    fn until_lost(self, forgotten: &[Forgotten]) -> Self {
        let explains = |time: &&Forgotten| {
            time.key == self.key && self.leased <= time.to && (time.from..=time.noticed).contains(&self.to)
        };
        let until = forgotten.iter().filter(explains).map(|time| time.from).min();
        Self { to: until.map_or(self.to, |until| until.max(self.from)), ..self }
    }

    /// Returns whether both held the same key at the same time.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.key == other.key && self.from.max(other.from) < self.to.min(other.to)
    }
}

/// A time in which the servers may have forgotten the lock of a key.
#[derive(Clone, Copy, Debug)]
pub struct Forgotten {
    /// The number of the lock.
    pub key: u64,
    /// The begin of the time.
    pub from: u64,
    /// The end of the time.
    pub to: u64,
    /// The latest time at which a holder may still not know of it.
    pub noticed: u64,
}

/// Returns each promise that was broken: two holders at a time, and tokens that do not rise.
///
/// A holder whose lease was forgotten, and who could not know of it, had the lock until then.
#[must_use]
pub fn judge(held: &[Held], forgotten: &[Forgotten]) -> Vec<Violation> {
    let mut found = Vec::new();
    for key in held.iter().map(|one| one.key).collect::<BTreeSet<_>>() {
        let forgotten: Vec<_> = forgotten.iter().filter(|loss| loss.key == key).copied().collect();
        let mut held: Vec<_> =
            held.iter().filter(|one| one.key == key).map(|one| one.until_lost(&forgotten)).collect();
        held.sort_unstable_by_key(|one| (one.from, one.to));
        let mut last: Option<Held> = None;
        for one in held.iter().filter(|one| one.from < one.to) {
            if let Some(last) = last.filter(|last| one.from < last.to) {
                let text = format!("two holders at a time: {last:?} and {one:?}");
                found.push(Violation { key, times: vec![last.from, one.from], text });
            }
            last = last.filter(|last| last.to > one.to).or(Some(*one));
        }
        held.retain(|one| one.token > 0);
        let (mut seen, mut highest) = (held.iter().peekable(), Held::default());
        let mut asked = held.clone();
        asked.sort_unstable_by_key(|one| one.asked);
        for one in asked {
            while let Some(before) = seen.next_if(|before| before.from < one.asked) {
                if before.token > highest.token {
                    highest = *before;
                }
            }
            if one.token <= highest.token {
                let text = format!("a token that is not above {}: {one:?}", highest.token);
                found.push(Violation { key, times: vec![highest.from, one.from], text });
            }
        }
        held.sort_unstable_by_key(|one| one.token);
        for pair in held.windows(2).filter(|pair| pair[0].token == pair[1].token) {
            let text = format!("a token of two holders: {pair:?}");
            found.push(Violation { key, times: vec![pair[0].from, pair[1].from], text });
        }
    }
    found
}

/// Returns each reader that overlapped a writer. Readers may overlap each other, and [`judge`] checks the writers.
#[must_use]
pub fn judge_readers(readers: &[Held], writers: &[Held], forgotten: &[Forgotten]) -> Vec<Violation> {
    let keys: BTreeSet<_> = readers.iter().map(|reader| reader.key).collect();
    let writers = writers.iter().filter(|writer| keys.contains(&writer.key));
    let readers = readers.iter().map(|reader| (reader.until_lost(forgotten), true));
    let writers = writers.map(|writer| (writer.until_lost(forgotten), false));
    let mut all: Vec<_> = readers.chain(writers).collect();
    all.sort_unstable_by_key(|(held, _)| (held.key, held.from));
    let mut found = Vec::new();
    for (index, (one, is_reader)) in all.iter().enumerate() {
        let during =
            all[index + 1..].iter().take_while(|(other, _)| other.key == one.key && other.from < one.to);
        for (other, other_is_reader) in during {
            if is_reader != other_is_reader && one.overlaps(other) {
                let text = format!("a reader and a writer at a time: {one:?} and {other:?}");
                found.push(Violation { key: one.key, times: vec![one.from, other.from], text });
            }
        }
    }
    found
}

/// The start of a leader's term, while its lease was valid.
#[derive(Clone, Copy, Debug)]
pub struct Term {
    /// The fencing token; 0 for none.
    pub token: u64,
    /// When the term started.
    pub started: u64,
}

/// Returns each term of `key` whose token is missing, or not above that of the previous term.
///
/// A leader whose lease was forgotten may start its term after its successor, so that order is accepted.
#[must_use]
pub fn judge_terms(key: u64, terms: &[Term], forgotten: &[Forgotten]) -> Vec<Violation> {
    let mut terms = terms.to_vec();
    terms.sort_unstable_by_key(|term| term.started);
    let (mut found, mut previous) = (Vec::new(), 0);
    for term in terms {
        let may_be_late = forgotten
            .iter()
            .any(|loss| loss.key == key && (loss.from..=loss.noticed).contains(&term.started));
        if term.token == 0 || term.token == previous || (term.token < previous && !may_be_late) {
            let text = format!("a term whose token is not above {previous}: {term:?}");
            found.push(Violation { key, times: vec![term.started], text });
        }
        previous = term.token;
    }
    found
}
