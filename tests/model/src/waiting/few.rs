//! Short lists in place: a state is copied and hashed millions of times.

use std::{
    fmt::{Debug, Formatter, Result},
    hash::{Hash, Hasher},
};

/// At most `N` items, one after the other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Few<T, const N: usize>([Option<T>; N]);

impl<T: Copy + Ord, const N: usize> Few<T, N> {
    pub(super) const EMPTY: Self = Self([None; N]);

    pub(super) fn len(&self) -> usize {
        self.iter().count()
    }

    pub(super) fn is_full(&self) -> bool {
        self.0[N - 1].is_some()
    }

    pub(super) fn first(&self) -> Option<T> {
        self.0[0]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = T> {
        self.0.iter().map_while(|item| *item)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut().map_while(Option::as_mut)
    }

    pub(super) fn insert(&mut self, at: usize, item: T) {
        assert!(!self.is_full(), "the model needs lists of more than {N}");
        self.0[at..].rotate_right(1);
        self.0[at] = Some(item);
    }

    pub(super) fn push(&mut self, item: T) {
        self.insert(self.len(), item);
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.0[at] = None;
        self.0[at..].rotate_left(1);
    }

    pub(super) fn retain(&mut self, mut is_kept: impl FnMut(T) -> bool) {
        let old = std::mem::replace(self, Self::EMPTY);
        old.iter().filter(|item| is_kept(*item)).enumerate().for_each(|(at, item)| self.0[at] = Some(item));
    }
}

impl<T: Copy + Ord + Hash, const N: usize> Hash for Few<T, N> {
    /// Most lists are empty, so this is much faster than a hash of all places.
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_usize(self.len());
        self.iter().for_each(|item| item.hash(state));
    }
}

impl<T: Copy + Ord + Debug, const N: usize> Debug for Few<T, N> {
    fn fmt(&self, formatter: &mut Formatter) -> Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}
