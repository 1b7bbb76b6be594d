//! Hashes a JSON text, independent of its whitespace, its escapes and the order of its fields.
//!
//! This reads the text itself, because serde rounds long numbers, and so would give different requests one hash. Numbers
//! are hashed as they are written. Fields with the same name keep their order, because parsers disagree about which wins.
//!
//! A client chooses the shape, so each byte is hashed once however deep it is: an object only sorts its fields' names,
//! and takes a hash of each value.

use std::borrow::Cow;

use serde::de::IgnoredAny;
use sha2::{Digest, Sha256};

use super::add_part;

/// The limit of `serde_json`, which keeps the recursion from overflowing the stack.
const MAX_DEPTH: usize = 128;

/// Adds the JSON in `text` to the hash. Returns `None` if the text is invalid or nested too deeply.
pub(crate) fn hash_text(hasher: &mut Sha256, text: &[u8]) -> Option<()> {
    serde_json::from_slice::<IgnoredAny>(text).ok()?;
    ValidJson { rest: text }.hash_value(hasher, MAX_DEPTH)
}

/// The unread part of a text whose syntax has been checked, so that commas and colons can be skipped like whitespace.
struct ValidJson<'a> {
    rest: &'a [u8],
}

impl<'a> ValidJson<'a> {
    fn hash_value(&mut self, hasher: &mut Sha256, depth_left: usize) -> Option<()> {
        if self.skip(b'{') {
            self.hash_object(hasher, depth_left.checked_sub(1)?)?;
        } else if self.skip(b'[') {
            let depth_left = depth_left.checked_sub(1)?;
            hasher.update(b"[");
            while !self.skip(b']') {
                self.hash_value(hasher, depth_left)?;
            }
            hasher.update(b"]");
        } else if self.rest.starts_with(b"\"") {
            hasher.update(b"s");
            add_part(hasher, &self.string()?);
        } else {
            // A number, `true`, `false` or `null`.
            let length = self.rest.iter().take_while(|&&byte| !is_separator(byte) && !b"]}".contains(&byte));
            hasher.update(b"w");
            add_part(hasher, self.take(length.count().max(1))?);
        }
        Some(())
    }

    fn hash_object(&mut self, hasher: &mut Sha256, depth_left: usize) -> Option<()> {
        let mut fields = Vec::new();
        while !self.skip(b'}') {
            let (name, mut value) = (self.string()?, Sha256::new());
            self.hash_value(&mut value, depth_left)?;
            fields.push((name, value.finalize()));
        }
        // This sort must be stable.
        fields.sort_by(|(one, _), (other, _)| one.cmp(other));
        hasher.update(b"{");
        for (name, value) in fields {
            hasher.update(b"f");
            add_part(hasher, &name);
            hasher.update(value);
        }
        hasher.update(b"}");
        Some(())
    }

    /// Reads the string at the start, and decodes its escapes.
    fn string(&mut self) -> Option<Cow<'a, [u8]>> {
        let mut end = 1;
        while *self.rest.get(end)? != b'"' {
            end += if self.rest[end] == b'\\' { 2 } else { 1 };
        }
        let quoted = self.take(end + 1)?;
        if quoted.contains(&b'\\') {
            Some(serde_json::from_slice::<String>(quoted).ok()?.into_bytes().into())
        } else {
            Some(quoted[1..end].into())
        }
    }

    /// Moves to the next token, and skips that token too if it is `bracket`.
    fn skip(&mut self, bracket: u8) -> bool {
        self.rest = &self.rest[self.rest.iter().take_while(|&&byte| is_separator(byte)).count()..];
        self.rest.first() == Some(&bracket) && self.take(1).is_some()
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..length)
    }
}

fn is_separator(byte: u8) -> bool {
    byte.is_ascii_whitespace() || matches!(byte, b',' | b':')
}
