//! A byte string whose nested parts can be sorted cheaply.
//!
//! A client chooses the shape of the value that is encoded, so the cost must only depend on the size of its request:
//!
//! - Moving the bytes for each sort would copy them once for each level of nesting. The rope moves a large part at most
//!   once, and then only changes the links between its *pieces*.
//! - `1e308` takes five bytes in JSON, but has 309 digits. The rope only counts a long run of zeros.

use std::{cmp::Ordering, iter, ops::Range};

/// Enough for any `f64`.
const ZEROS: [u8; 324] = [b'0'; _];

/// A shorter run of zeros takes less memory than another [`Piece`].
const LONG_RUN: &str = "00000000000000000000000000000000";

/// A sorted value of up to this many bytes becomes one piece, and may be moved again. Comparing such small values through
/// their links would make the sort of a long list three times slower.
const MAX_MERGED_BYTES: usize = 1024;

#[derive(Default)]
pub(crate) struct Rope {
    /// All bytes in the order in which they were written, except for the counted zeros.
    bytes: Vec<u8>,
    /// In the order in which they were written. The bytes after the last piece are the rope's end.
    pieces: Vec<Piece>,
}

struct Piece {
    bytes: Range<usize>,
    /// How many zeros follow the bytes.
    zeros: usize,
    /// The index of the piece that follows in the rope.
    next: usize,
}

/// A position at which the rope was [cut](Rope::cut): the index of the next piece that was written.
#[derive(Clone, Copy)]
pub(super) struct Cut(usize);

impl Rope {
    pub(crate) fn len(&self) -> usize {
        self.bytes.len() + self.pieces.iter().map(|piece| piece.zeros).sum::<usize>()
    }

    /// Returns the bytes from the start to the end.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        self.chunks_of(0..self.pieces.len()).chain([&self.bytes[self.end_of_pieces()..]])
    }

    pub(super) fn push(&mut self, byte: u8) {
        self.bytes.push(byte);
    }

    pub(super) fn extend(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Like [`extend`](Self::extend), for text that may have a long run of zeros.
    pub(super) fn extend_with_digits(&mut self, text: &str) {
        // Even a search that cannot succeed takes longer than writing a short number.
        let run = if text.len() > LONG_RUN.len() { text.find(LONG_RUN) } else { None };
        let Some(start) = run else { return self.extend(text.as_bytes()) };
        let (before, rest) = text.as_bytes().split_at(start);
        let zeros = iter::zip(rest, &ZEROS).take_while(|(digit, zero)| digit == zero).count();
        self.extend(before);
        self.end_piece(zeros);
        self.extend(&rest[zeros..]);
    }

    /// Marks the current end as the start of a part that will be [sorted](Self::sort_from).
    pub(super) fn cut(&mut self) -> Cut {
        self.end_piece(0);
        Cut(self.pieces.len())
    }

    /// Sorts the parts that begin at `starts` by their bytes. The last part reaches to the rope's end.
    ///
    /// A part's first and last pieces must be in their places, as they are if it only contains complete earlier sorts.
    pub(super) fn sort_from(&mut self, mut starts: Vec<Cut>) {
        let Some(&Cut(first)) = starts.first() else { return };
        let end = self.cut();
        if end.0 - first == starts.len() {
            self.sort_by_moving(first);
        } else {
            starts.push(end);
            self.sort_by_linking(&starts);
        }
    }

    /// Sorts the pieces from `first` on, each of which is a whole part.
    fn sort_by_moving(&mut self, first: usize) {
        let mut parts: Vec<_> = (first..self.pieces.len()).map(|piece| self.bytes_of(piece)).collect();
        parts.sort_unstable();
        let (sorted, start) = (parts.concat(), self.pieces[first].bytes.start);
        self.bytes[start..].copy_from_slice(&sorted);
        // A large value keeps one cut, so that the values around it are sorted by linking.
        self.pieces.truncate(if sorted.len() <= MAX_MERGED_BYTES { first - 1 } else { first });
    }

    /// Sorts the parts between the cuts.
    fn sort_by_linking(&mut self, cuts: &[Cut]) {
        let mut parts: Vec<_> = cuts.windows(2).map(|cuts| cuts[0].0..cuts[1].0).collect();
        parts.sort_unstable_by(|one, other| match (one.len(), other.len()) {
            (1, 1) => self.bytes_of(one.start).cmp(self.bytes_of(other.start)),
            _ => compare(self.chunks_of(one.clone()), self.chunks_of(other.clone())),
        });
        let mut previous = cuts[0].0 - 1;
        for part in parts {
            self.pieces[previous].next = part.start;
            previous = part.end - 1;
        }
        self.pieces[previous].next = self.pieces.len();
    }

    fn bytes_of(&self, piece: usize) -> &[u8] {
        &self.bytes[self.pieces[piece].bytes.clone()]
    }

    fn end_piece(&mut self, zeros: usize) {
        let bytes = self.end_of_pieces()..self.bytes.len();
        self.pieces.push(Piece { bytes, zeros, next: self.pieces.len() + 1 });
    }

    fn end_of_pieces(&self) -> usize {
        self.pieces.last().map_or(0, |piece| piece.bytes.end)
    }

    /// Returns the bytes of consecutively written pieces, in their sorted order.
    fn chunks_of(&self, pieces: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let linked = iter::successors(self.pieces.get(pieces.start), |piece| self.pieces.get(piece.next));
        linked.take(pieces.len()).flat_map(|piece| [&self.bytes[piece.bytes.clone()], &ZEROS[..piece.zeros]])
    }
}

impl PartialEq for Rope {
    fn eq(&self, other: &Self) -> bool {
        compare(self.chunks(), other.chunks()).is_eq()
    }
}

/// Compares two byte strings, which may be split at different positions.
fn compare<'a>(one: impl Iterator<Item = &'a [u8]>, other: impl Iterator<Item = &'a [u8]>) -> Ordering {
    let (mut one, mut other) =
        (one.filter(|chunk| !chunk.is_empty()), other.filter(|chunk| !chunk.is_empty()));
    let (mut left, mut right): (&[u8], &[u8]) = (&[], &[]);
    loop {
        if left.is_empty() {
            left = one.next().unwrap_or_default();
        }
        if right.is_empty() {
            right = other.next().unwrap_or_default();
        }
        let common = left.len().min(right.len());
        if common == 0 {
            return left.len().cmp(&right.len());
        }
        match left[..common].cmp(&right[..common]) {
            Ordering::Equal => (left, right) = (&left[common..], &right[common..]),
            unequal => return unequal,
        }
    }
}
