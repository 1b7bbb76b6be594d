//! The leases of one key: one for each held permit, or for each reader.

use std::{
    collections::BTreeMap,
    mem,
    ops::Range,
    time::{Duration, UNIX_EPOCH},
};

use tokio::time::Instant;

use super::owner::Owner;
use crate::{
    types::{holder::Holder, token::FencingToken},
    util::sys::HashMap,
};

pub(in crate::store) struct Lease<O> {
    /// Readers share permit 0.
    pub(in crate::store) permit: usize,
    pub(in crate::store) owner: O,
    pub(in crate::store) expires: Instant,
    /// The fencing token, if one was requested. It serves as the key's fencing counter while the lease lasts.
    pub(in crate::store) fence: Option<FencingToken>,
    /// For a reader's lease, the reader that was first. It identifies the readers as one holder.
    pub(in crate::store) first_reader: Option<O>,
    /// When the lease was granted, in microseconds since 1970. `None` if the owner did not wait, because its token
    /// then has the time. Readers all have the first reader's value.
    pub(in crate::store) granted_us: Option<u64>,
    /// Whether the lease was granted through a hint, which the owner may have missed.
    pub(in crate::store) is_handed_over: bool,
}

impl<O: Owner> Lease<O> {
    /// Returns the lease's holder, without its remaining time.
    pub(in crate::store) fn holder(&self, key: &str) -> Holder {
        let mut holder = match &self.first_reader {
            Some(first) => Holder::of_readers(key, first.id(), first.since()),
            None => self.owner.holder(key),
        };
        if let Some(granted_us) = self.granted_us {
            holder.since = UNIX_EPOCH.checked_add(Duration::from_millis(granted_us / 1000));
        }
        holder
    }
}

/// A set of leases, with at most one for each owner. Only [`iter`](Self::iter) visits all of them.
pub(in crate::store) enum Leases<O> {
    None,
    /// A plain lock needs no index, and no allocation.
    One(Lease<O>),
    /// Never empty.
    Many(Box<Index<O>>),
}

/// A lease's permit and expiry, and a serial number that keeps equal leases apart.
type Position = (usize, Instant, u64);

pub(in crate::store) struct Index<O> {
    by_permit: BTreeMap<Position, O>,
    by_expiry: BTreeMap<(Instant, u64), O>,
    /// Each lease with its serial number.
    by_owner: HashMap<O, (Lease<O>, u64)>,
    /// One bit for each held permit, so that a search for a free permit skips 64 holders at a time.
    held: Vec<u64>,
    readers: usize,
    last_serial: u64,
}

impl<O: Owner> Leases<O> {
    pub(in crate::store) fn is_empty(&self) -> bool {
        matches!(self, Self::None)
    }

    pub(in crate::store) fn get(&self, owner: &O) -> Option<&Lease<O>> {
        match self {
            Self::None => None,
            Self::One(lease) => (lease.owner == *owner).then_some(lease),
            Self::Many(index) => index.get(owner),
        }
    }

    /// Returns the permit's lease, or the lease of the reader that expires last.
    pub(in crate::store) fn of_permit(&self, permit: usize) -> Option<&Lease<O>> {
        match self {
            Self::None => None,
            Self::One(lease) => (lease.permit == permit).then_some(lease),
            Self::Many(index) => index.of_permit(permit),
        }
    }

    /// Returns the leases, ordered by permit.
    pub(in crate::store) fn iter(&self) -> impl Iterator<Item = &Lease<O>> {
        let (one, index) = match self {
            Self::None => (None, None),
            Self::One(lease) => (Some(lease), None),
            Self::Many(index) => (None, Some(index)),
        };
        let many =
            index.into_iter().flat_map(|index| index.by_permit.values().filter_map(|owner| index.get(owner)));
        one.into_iter().chain(many)
    }

    pub(in crate::store) fn readers(&self) -> usize {
        match self {
            Self::None => 0,
            Self::One(lease) => lease.first_reader.is_some().into(),
            Self::Many(index) => index.readers,
        }
    }

    /// Returns when the next lease expires, and its owner.
    pub(in crate::store) fn next_expiry(&self) -> Option<(Instant, &O)> {
        match self {
            Self::None => None,
            Self::One(lease) => Some((lease.expires, &lease.owner)),
            Self::Many(index) => index.by_expiry.first_key_value().map(|((at, _), owner)| (*at, owner)),
        }
    }

    /// Adds the lease of an owner that has none.
    pub(in crate::store) fn insert(&mut self, lease: Lease<O>) {
        *self = match mem::replace(self, Self::None) {
            Self::None => Self::One(lease),
            Self::One(first) => {
                let mut index = Box::new(Index::new());
                index.insert(first);
                index.insert(lease);
                Self::Many(index)
            }
            Self::Many(mut index) => {
                index.insert(lease);
                Self::Many(index)
            }
        };
    }

    pub(in crate::store) fn remove(&mut self, owner: &O) -> Option<Lease<O>> {
        let (rest, removed) = match mem::replace(self, Self::None) {
            Self::One(lease) if lease.owner == *owner => (Self::None, Some(lease)),
            Self::Many(mut index) => {
                let removed = index.remove(owner);
                (if index.by_owner.is_empty() { Self::None } else { Self::Many(index) }, removed)
            }
            unchanged => (unchanged, None),
        };
        *self = rest;
        removed
    }

    /// Changes the owner's lease, if there is one.
    pub(in crate::store) fn update(&mut self, owner: &O, change: impl FnOnce(&mut Lease<O>)) {
        if let Some(mut lease) = self.remove(owner) {
            change(&mut lease);
            self.insert(lease);
        }
    }

    pub(in crate::store) fn remove_expired(&mut self, now: Instant) {
        while let Some((_, &owner)) = self.next_expiry().filter(|(expires, _)| *expires <= now) {
            self.remove(&owner);
        }
    }

    /// Returns the lowest permit that is not held, starting at `permit`.
    fn first_free_from(&self, permit: usize) -> usize {
        match self {
            Self::None => permit,
            Self::One(lease) => permit + usize::from(lease.permit == permit),
            Self::Many(index) => index.first_free_from(permit),
        }
    }

    fn count_held(&self, permits: Range<usize>) -> usize {
        match self {
            Self::None => 0,
            Self::One(lease) => permits.contains(&lease.permit).into(),
            Self::Many(index) => index.count_held(permits),
        }
    }
}

impl<O: Owner> Index<O> {
    fn new() -> Self {
        Self {
            by_permit: BTreeMap::new(),
            by_expiry: BTreeMap::new(),
            by_owner: HashMap::default(),
            held: Vec::new(),
            readers: 0,
            last_serial: 0,
        }
    }

    fn get(&self, owner: &O) -> Option<&Lease<O>> {
        self.by_owner.get(owner).map(|(lease, _)| lease)
    }

    fn of_permit(&self, permit: usize) -> Option<&Lease<O>> {
        // No lease expires before the first one, so this position is between the two permits' leases.
        let ((earliest, _), _) = self.by_expiry.first_key_value()?;
        let ((found, ..), owner) = self.by_permit.range(..(permit + 1, *earliest, 0)).next_back()?;
        self.get(owner).filter(|_| *found == permit)
    }

    fn insert(&mut self, lease: Lease<O>) {
        self.last_serial += 1;
        let (serial, word) = (self.last_serial, lease.permit / 64);
        if self.held.len() <= word {
            self.held.resize(word + 1, 0);
        }
        self.held[word] |= 1 << (lease.permit % 64);
        self.readers += usize::from(lease.first_reader.is_some());
        self.by_permit.insert((lease.permit, lease.expires, serial), lease.owner);
        self.by_expiry.insert((lease.expires, serial), lease.owner);
        self.by_owner.insert(lease.owner, (lease, serial));
    }

    fn remove(&mut self, owner: &O) -> Option<Lease<O>> {
        let (lease, serial) = self.by_owner.remove(owner)?;
        self.by_permit.remove(&(lease.permit, lease.expires, serial));
        self.by_expiry.remove(&(lease.expires, serial));
        self.readers -= usize::from(lease.first_reader.is_some());
        if lease.first_reader.is_none() || self.readers == 0 {
            self.held[lease.permit / 64] &= !(1 << (lease.permit % 64));
        }
        Some(lease)
    }

    fn first_free_from(&self, permit: usize) -> usize {
        // Treat the lower permits of the first word as held.
        let mut skipped = lowest_bits(permit % 64);
        for (at, word) in self.held.iter().enumerate().skip(permit / 64) {
            let word = word | mem::take(&mut skipped);
            if word != u64::MAX {
                return at * 64 + word.trailing_ones() as usize;
            }
        }
        permit.max(self.held.len() * 64)
    }

    fn count_held(&self, permits: Range<usize>) -> usize {
        let words = self.held.iter().enumerate().take(permits.end.div_ceil(64)).skip(permits.start / 64);
        let count = |(at, word): (usize, &u64)| {
            let below = |permit: usize| lowest_bits(permit.saturating_sub(at * 64));
            (word & below(permits.end) & !below(permits.start)).count_ones() as usize
        };
        words.map(count).sum()
    }
}

/// Returns a word in which the lowest `count` bits are set.
fn lowest_bits(count: usize) -> u64 {
    if count < 64 { (1 << count) - 1 } else { u64::MAX }
}

/// The permits that are neither held nor promised to a waiter. Each waiter is promised the lowest one.
pub(in crate::store) struct FreePermits<'a, O> {
    leases: &'a Leases<O>,
    lowest: usize,
}

impl<'a, O: Owner> FreePermits<'a, O> {
    /// Returns the permits that `leases` leave free, or none at all if the key `is_blocked`.
    pub(in crate::store) fn new(leases: &'a Leases<O>, is_blocked: bool) -> Self {
        Self { leases, lowest: if is_blocked { usize::MAX } else { leases.first_free_from(0) } }
    }

    /// Returns the lowest free permit of a semaphore with `limit` permits.
    pub(in crate::store) fn first(&self, limit: usize) -> Option<usize> {
        (self.lowest < limit).then_some(self.lowest)
    }

    /// Returns how many permits of a semaphore with `limit` permits are free.
    pub(in crate::store) fn count(&self, limit: usize) -> usize {
        self.first(limit).map_or(0, |first| limit - first - self.leases.count_held(first..limit))
    }

    /// Promises the [`first`](Self::first) permit to a waiter, if there is one.
    pub(in crate::store) fn promise(&mut self, limit: usize) {
        if let Some(permit) = self.first(limit) {
            self.lowest = self.leases.first_free_from(permit + 1);
        }
    }
}
