//! Finds violations in the workers' logs.

use std::{collections::BTreeMap, fs, path::Path};

use super::worker::{BALLAST, FREE_PERMITS};

#[derive(Debug)]
struct Held {
    is_reader: bool,
    token: u64,
    from: u64,
    until: u64,
}

#[derive(Debug, Default)]
pub(super) struct Verdict {
    pub(super) violations: Vec<String>,
    leases: usize,
    /// Leases that were not released within their first validity, because their holder was killed or stopped.
    abandoned: usize,
    records: usize,
}

impl Verdict {
    pub(super) fn of(directory: &Path) -> Self {
        // A log that is read later may have leases that follow a release which an earlier log did not have yet.
        let read_at = u64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_micros()).unwrap();
        let mut verdict = Self::default();
        let (mut leases, mut recorded) = (BTreeMap::<_, Vec<Held>>::new(), BTreeMap::new());
        let files = fs::read_dir(directory).unwrap().map(|file| file.unwrap().path());
        for log in files.filter(|path| path.is_file()).map(|path| fs::read_to_string(path).unwrap()) {
            let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            let lines: Vec<Vec<_>> = complete.map(|line| line.split_whitespace().collect()).collect();
            for (at, line) in lines.iter().enumerate() {
                let number = |text: &str| text.parse::<u64>().unwrap();
                match line[..] {
                    ["held", key, permit, is_reader, token, from, until] => {
                        let left = lines.get(at + 1).map_or(u64::MAX, |left| number(left[1]));
                        verdict.abandoned += usize::from(number(until) < left.min(read_at));
                        let (from, until) = (number(from), number(until).min(left).min(read_at));
                        let held = Held { is_reader: is_reader == "true", token: number(token), from, until };
                        let of_permit = leases.entry((key.to_owned(), permit.parse::<usize>().unwrap()));
                        of_permit.or_default().extend((from < until).then_some(held));
                    }
                    ["left", _] => {}
                    ["recorded", key, time] => {
                        let first = recorded.entry(key.to_owned()).or_insert(u64::MAX);
                        *first = number(time).min(*first);
                    }
                    _ => verdict.violations.push(line.join(" ")),
                }
            }
        }
        verdict.records = recorded.len();
        for ((key, permit), mut held) in leases {
            held.sort_by_key(|held| held.from);
            verdict.check(&key, permit, &held, recorded.get(&key).copied());
        }
        verdict
    }

    /// Checks the leases of one permit, which are sorted by their start.
    fn check(&mut self, key: &str, permit: usize, leases: &[Held], recorded: Option<u64>) {
        self.leases += leases.len();
        let mut report = |problem: String| self.violations.push(format!("{key}, permit {permit}: {problem}"));
        if key == "pool" && !(BALLAST..BALLAST + FREE_PERMITS).contains(&permit) {
            report("the permit was not free".to_owned());
        }
        let mut last_token = 0;
        for (at, lease) in leases.iter().enumerate() {
            for later in leases[at + 1..].iter().take_while(|later| later.from < lease.until) {
                if !(lease.is_reader && later.is_reader) {
                    report(format!("{lease:?} overlaps {later:?}"));
                }
            }
            if lease.token != 0 && lease.token <= last_token {
                report(format!("{lease:?} follows the token {last_token}"));
            }
            last_token = last_token.max(lease.token);
            if recorded.is_some_and(|recorded| recorded < lease.from) {
                report(format!("{lease:?} repeats recorded work"));
            }
        }
    }

    pub(super) fn is_meaningful(&self) -> bool {
        self.leases >= 50 && self.abandoned >= 3 && self.records >= 3
    }
}
