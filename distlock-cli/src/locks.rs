//! Groups holders by key, so that a semaphore is one row in `ls`, `top` and `ui`.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use distlock_core::{Holder, LockManager};

use crate::{
    failure::Failure,
    holder_text::{format_holder, format_open_transactions},
};

/// The most holders of one semaphore that `who` and `ui` list.
pub(crate) const MAX_LISTED_HOLDERS: usize = 64;

/// How much longer a polling command pauses for each holder of a large semaphore: 2 s for 10,000 holders.
const PAUSE_PER_HOLDER: Duration = Duration::from_micros(200);

/// Returns the extra pause after reading a semaphore with this many holders, so that polling does not keep the server busy.
pub(crate) fn pause_after_reading(holders: usize) -> Duration {
    PAUSE_PER_HOLDER * u32::try_from(holders.saturating_sub(MAX_LISTED_HOLDERS)).unwrap_or(u32::MAX)
}

/// A key and its holders. Only a semaphore has more than one.
#[derive(Debug, Clone)]
pub(crate) struct Lock {
    /// Ordered by permit number, and never empty.
    holders: Vec<Holder>,
}

impl Lock {
    pub(crate) fn new(holder: Holder) -> Self {
        Self { holders: vec![holder] }
    }

    /// Groups holders by key, in the order of their keys.
    pub(crate) fn group(holders: impl IntoIterator<Item = Holder>) -> Vec<Self> {
        let mut locks = Locks::default();
        for holder in holders {
            locks.add(holder);
        }
        locks.into_sorted()
    }

    pub(crate) fn key(&self) -> &str {
        &self.first().key
    }

    pub(crate) fn holders(&self) -> &[Holder] {
        &self.holders
    }

    /// Returns the holder of the lowest permit, which reports the key's waiters.
    pub(crate) fn first(&self) -> &Holder {
        &self.holders[0]
    }

    /// Returns the holder that has held the key for the longest time.
    pub(crate) fn oldest(&self) -> &Holder {
        let known = self.holders.iter().filter(|holder| holder.since.is_some());
        known.min_by_key(|holder| holder.since).unwrap_or(self.first())
    }

    /// Returns the holder whose lease expires first.
    pub(crate) fn next_to_expire(&self) -> &Holder {
        let holders = self.holders.iter();
        holders.min_by_key(|holder| holder.remaining.unwrap_or(Duration::MAX)).unwrap_or(self.first())
    }

    /// Returns `true` if the key is known to be a semaphore. Without waiters, the holder of permit 0 alone looks
    /// like the holder of a plain lock.
    pub(crate) fn is_semaphore(&self) -> bool {
        self.holders.iter().any(is_of_semaphore)
    }

    /// Formats the holder's label, or a summary such as `5 of 5 held, 2 waiting` for a semaphore.
    pub(crate) fn format_holders(&self) -> String {
        if !self.is_semaphore() {
            return format_holder(self.first());
        }
        let held = self.format_permits();
        let transactions = format_open_transactions(&self.holders);
        match self.first().waiters {
            Some(waiters @ 1..) => format!("{held}, {waiters} waiting{transactions}"),
            _ => held + &transactions,
        }
    }

    /// Formats the number of held permits, with the total if it is known.
    pub(crate) fn format_permits(&self) -> String {
        let held = self.holders.len();
        // The total comes from a waiter, which may allow fewer permits than the holders do.
        let is_plausible = |total: &usize| self.holders.iter().all(|holder| holder.permit < *total);
        match self.first().permits.filter(is_plausible) {
            Some(total) => format!("{held} of {total} held"),
            None => format!("{held} held"),
        }
    }
}

fn is_of_semaphore(holder: &Holder) -> bool {
    holder.permit > 0 || holder.permits > Some(1)
}

/// Locks by key. Their holders are in the order of the listing, until [`Self::into_sorted`] sorts them.
#[derive(Default)]
struct Locks(BTreeMap<String, Lock>);

impl Locks {
    fn add(&mut self, holder: Holder) {
        match self.0.get_mut(&holder.key) {
            Some(lock) => lock.holders.push(holder),
            None => _ = self.0.insert(holder.key.clone(), Lock::new(holder)),
        }
    }

    fn into_sorted(self) -> Vec<Lock> {
        let mut locks: Vec<_> = self.0.into_values().collect();
        for Lock { holders } in &mut locks {
            holders.sort_by_key(|holder| holder.permit);
            // A scan can return a key twice.
            holders.dedup_by_key(|holder| holder.permit);
        }
        locks
    }
}

/// Lists the held locks in batches, to bound memory use.
///
/// A listing returns the permits of a semaphore in any order, and the holder of permit 0 does not show that more
/// may follow. So if the locks do not fit in one batch, the semaphores must be known in advance: from the
/// previous scan, or else from an extra one. They are then kept for the last batch.
#[derive(Default)]
pub(crate) struct Scanner {
    /// The keys of the semaphores that the previous scan found.
    semaphores: Option<HashSet<String>>,
}

impl Scanner {
    /// Passes the locks with the prefix to `on_batch`. Each batch is sorted by key, and has at most `batch_size`
    /// plain locks. The last batch may be empty.
    pub(crate) async fn scan(
        &mut self,
        manager: &LockManager,
        prefix: &str,
        batch_size: usize,
        mut on_batch: impl FnMut(Vec<Lock>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut locks, mut kept) = (Locks::default(), 0);
        let mut holders = manager.list_held(prefix);
        while let Some(holder) = holders.next().await {
            locks.add(holder?);
            if locks.0.len() < kept + batch_size {
                continue;
            }
            let known = match self.semaphores.take() {
                Some(known) => known,
                None => find_semaphores(manager, prefix).await?,
            };
            let (semaphores, plain): (BTreeMap<_, _>, _) =
                locks.0.into_iter().partition(|(key, lock)| lock.is_semaphore() || known.contains(key));
            self.semaphores = Some(known);
            kept = semaphores.len();
            locks = Locks(semaphores);
            on_batch(Locks(plain).into_sorted())?;
        }
        let semaphores = locks.0.values().filter(|lock| lock.is_semaphore());
        self.semaphores = Some(semaphores.map(|lock| lock.key().to_owned()).collect());
        on_batch(locks.into_sorted())
    }
}

async fn find_semaphores(manager: &LockManager, prefix: &str) -> Result<HashSet<String>, Failure> {
    let (mut keys, mut holders) = (HashSet::new(), manager.list_held(prefix));
    while let Some(holder) = holders.next().await {
        let holder = holder?;
        if is_of_semaphore(&holder) {
            keys.insert(holder.key);
        }
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(permits: &[usize], total: Option<usize>, waiters: u64) -> String {
        let holders = permits.iter().map(|&permit| {
            let holder = Holder::stored("k", b"x").with_permit(permit);
            if permit == 0 { holder.with_permits(total).with_waiters(Some(waiters)) } else { holder }
        });
        let [lock] = &Lock::group(holders)[..] else { panic!("one key is one lock") };
        lock.format_holders()
    }

    #[test]
    fn a_semaphore_is_summarised_with_its_total_if_that_is_known() {
        assert_eq!(summary(&[4, 0, 2, 4], Some(5), 2), "3 of 5 held, 2 waiting");
        assert_eq!(summary(&[0, 1, 2], None, 0), "3 held");
        assert_eq!(summary(&[3], None, 0), "1 held");
        // The first waiter uses the key as a plain lock.
        assert_eq!(summary(&[0, 1], Some(1), 1), "2 held, 1 waiting");
        assert_eq!(summary(&[0], Some(1), 1), "another library");
    }
}
