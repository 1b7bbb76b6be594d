//! Validated, namespaced lock keys.

use std::{
    cell::RefCell,
    fmt,
    hash::{Hash, Hasher},
    sync::Arc,
};

use crate::types::{
    error::{KeyFault, LockError},
    limits::{MAX_BUILT_IN_PERMITS, MAX_KEY_BYTES},
};

/// A validated lock key, including its namespace.
///
/// You need this type to implement a custom [`Store`](crate::Store). [`as_str`](Self::as_str) returns the
/// full key for the store, such as `lock:order:42`. [`name`](Self::name) returns the key as the caller wrote
/// it, such as `order:42`.
///
/// Two keys are equal if their full keys are equal. Cloning is cheap, because the string is
/// reference-counted.
#[derive(Clone)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Key {
    /// The full key: `namespace:name`, or just the name if the namespace is empty.
    text: Arc<str>,
    /// The byte offset of the name in `text`.
    name_start: usize,
    /// The template that the name was rendered from, for events and metrics.
    template: &'static str,
    /// The maximum number of concurrent holders.
    permits: u16,
    /// The permit that this key refers to.
    permit: u16,
    /// Whether the request needs the exact number of free permits.
    #[cfg_attr(not(feature = "redis"), allow(dead_code))]
    counts_free_permits: bool,
    /// Whether the request is one of those that a `QuorumStore` sends to its nodes.
    #[cfg_attr(not(feature = "redis"), allow(dead_code))]
    is_for_quorum_node: bool,
    /// Whether the key is requested or held by a reader.
    is_shared: bool,
    /// Whether `text` is free of control characters and braces, which need special handling on Redis. Cached
    /// because every command needs it.
    #[cfg(feature = "redis")]
    is_plain: bool,
}

/// The template label for keys without a template.
pub(crate) const NO_TEMPLATE: &str = "-";

impl Key {
    /// Creates the key `namespace:name`, or just `name` if the namespace is empty.
    ///
    /// # Errors
    /// Returns [`LockError::InvalidKey`] if `name` is empty or longer than 4,096 bytes.
    pub fn new(namespace: &str, name: &str) -> Result<Self, LockError> {
        let fault = match name.len() {
            0 => KeyFault::Empty,
            1..=MAX_KEY_BYTES => return Ok(Self::stored(namespace, name)),
            bytes => KeyFault::TooLong { bytes },
        };
        Err(fault.for_key(name))
    }

    /// Creates a key from a name that is already known to be valid.
    pub(crate) fn stored(namespace: &str, name: &str) -> Self {
        thread_local! {
            /// A scratch buffer, which saves one allocation per key.
            static TEXT: RefCell<String> = const { RefCell::new(String::new()) };
        }
        let put = |text: &mut String| {
            text.clear();
            text.push_str(namespace);
            if !namespace.is_empty() {
                text.push(':');
            }
            text.push_str(name);
            Self::of(text, name.len())
        };
        // The thread-local is unavailable during thread teardown, when code may still take a lock.
        TEXT.try_with(|text| put(&mut text.borrow_mut())).unwrap_or_else(|_| put(&mut String::new()))
    }

    fn of(text: &str, name_bytes: usize) -> Self {
        Self {
            text: text.into(),
            name_start: text.len() - name_bytes,
            template: NO_TEMPLATE,
            permits: 1,
            permit: 0,
            counts_free_permits: false,
            is_for_quorum_node: false,
            is_shared: false,
            #[cfg(feature = "redis")]
            is_plain: !text.bytes().any(|byte| matches!(byte, ..b' ' | b'{' | b'}')),
        }
    }

    /// Sets the template that the name was rendered from.
    pub(crate) fn with_template(mut self, template: &'static str) -> Self {
        self.template = template;
        self
    }

    /// Returns the template that the name was rendered from, or `-` if there is none.
    pub(crate) fn template(&self) -> &'static str {
        self.template
    }

    /// Sets the maximum number of concurrent holders. The value is clamped to between 1 and 10,000, and the
    /// default is 1.
    #[must_use]
    pub fn with_permits(mut self, permits: usize) -> Self {
        self.permits = clamp_permits(permits).max(1);
        self
    }

    /// Returns the maximum number of concurrent holders.
    pub fn permits(&self) -> usize {
        self.permits.into()
    }

    /// Returns a copy of this key that refers to the given permit. Permits are numbered from 0.
    #[must_use]
    pub fn at_permit(&self, permit: usize) -> Self {
        let permit = clamp_permits(permit.min(MAX_BUILT_IN_PERMITS - 1));
        let permits = self.permits.max(permit + 1);
        Self { permits, permit, ..self.clone() }
    }

    /// Returns the permit that this key refers to. This is 0 unless the key came from
    /// [`at_permit`](Self::at_permit).
    pub fn permit(&self) -> usize {
        self.permit.into()
    }

    /// Sets whether a grant must report the exact number of free permits, as of the request's first round trip.
    /// Otherwise a store may estimate that number.
    pub(crate) fn counting_free_permits(mut self, counts: bool) -> Self {
        self.counts_free_permits = counts;
        self
    }

    #[cfg(feature = "redis")]
    pub(crate) fn counts_free_permits(&self) -> bool {
        self.counts_free_permits
    }

    /// Marks the key of a Redlock acquire. A store that a user has passed to `QuorumStore::new` has no other way to know
    /// that it is a node.
    pub(crate) fn for_quorum_node(mut self) -> Self {
        self.is_for_quorum_node = true;
        self
    }

    #[cfg(feature = "redis")]
    pub(crate) fn is_for_quorum_node(&self) -> bool {
        self.is_for_quorum_node
    }

    /// Sets whether the key stands for a [reader](crate::LockRequest::shared). The default is `false`.
    ///
    /// A reader's key must have one permit.
    #[must_use]
    pub fn with_shared(mut self, is_shared: bool) -> Self {
        self.is_shared = is_shared;
        self
    }

    /// Returns whether the key stands for a [reader](crate::LockRequest::shared).
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Returns whether the key's holder is its only holder.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.permits == 1 && !self.is_shared
    }

    /// Parses a full key as read from the store. Returns `None` if the key is not in `namespace`.
    pub(crate) fn from_store_key(namespace: &str, text: &str) -> Option<Self> {
        let name =
            if namespace.is_empty() { text } else { text.strip_prefix(namespace)?.strip_prefix(':')? };
        (!name.is_empty()).then(|| Self::of(text, name.len()))
    }

    /// Validates a namespace, which may be empty.
    ///
    /// Braces must be balanced and non-empty. An unmatched brace could turn part of a key into a Redis
    /// Cluster hash tag. An unmatched brace or an empty pair could also disable the key's own hash tag.
    ///
    /// # Errors
    /// Returns a message that explains the fix.
    pub(crate) fn check_namespace(namespace: &str) -> Result<(), String> {
        if namespace.contains("{}") {
            return Err(format!(
                "namespace `{namespace}` contains empty braces, which disable Redis Cluster hash tags in \
                 its keys; remove the braces or put a name between them, such as `{{shop}}`"
            ));
        }
        let open = namespace.chars().try_fold(0_u32, |open, char| match char {
            '{' => Some(open + 1),
            '}' => open.checked_sub(1),
            _ => Some(open),
        });
        if open == Some(0) {
            return Ok(());
        }
        Err(format!(
            "namespace `{namespace}` contains an unmatched brace, which Redis Cluster would pair with a \
             brace in a key; remove the brace or use a complete hash tag, such as `{{shop}}`"
        ))
    }

    /// Returns the full key, including the namespace.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether the full key is free of control characters and braces.
    #[cfg(feature = "redis")]
    pub(crate) fn is_plain(&self) -> bool {
        self.is_plain
    }

    /// Returns the key without the namespace.
    pub fn name(&self) -> &str {
        &self.text[self.name_start..]
    }
}

/// Converts a permit count or number to `u16`, capped at [`MAX_BUILT_IN_PERMITS`].
#[expect(clippy::cast_possible_truncation, reason = "the assertion shows that the cap fits")]
pub(crate) fn clamp_permits(permits: usize) -> u16 {
    const { assert!(MAX_BUILT_IN_PERMITS <= u16::MAX as usize) };
    permits.min(MAX_BUILT_IN_PERMITS) as u16
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Key {}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.text.as_bytes());
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_lives_in_its_namespace() {
        let key = Key::new("lock", "order:42").unwrap();
        assert_eq!((key.as_str(), key.name()), ("lock:order:42", "order:42"));
        let bare = Key::new("", "order:42").unwrap();
        assert_eq!((bare.as_str(), bare.name()), ("order:42", "order:42"));
        let tagged = Key::new("lock", "{shop}:42").unwrap();
        assert_eq!((tagged.as_str(), tagged.name()), ("lock:{shop}:42", "{shop}:42"));
    }

    #[test]
    fn keys_are_equal_if_their_store_keys_are() {
        let key = |namespace, name| Key::new(namespace, name).unwrap();
        assert_eq!(key("app", "jobs:x"), key("app:jobs", "x"));
        assert!(key("app", "x") != key("app", "y"));
    }

    #[test]
    fn a_key_is_found_by_its_text_in_its_namespace_alone() {
        let name_of = |namespace, text| Key::from_store_key(namespace, text).map(|key| key.name().to_owned());
        assert_eq!(name_of("lock", "lock:order:42").as_deref(), Some("order:42"));
        assert_eq!(name_of("", "order:42").as_deref(), Some("order:42"));
        assert_eq!(
            (name_of("lock", "lock:"), name_of("lock", "locks:1"), name_of("", "")),
            (None, None, None)
        );
    }

    #[test]
    fn a_namespace_has_whole_hash_tags_or_none() {
        for fine in ["", "lock", "app:jobs", "{shop}", "a{b}c", "{a}{b}", "{{a}}"] {
            assert_eq!(Key::check_namespace(fine), Ok(()), "{fine}");
        }
        for wrong in ["{", "}", "a{b", "a}b", "}{", "{a}}", "{}", "a{}b", "{a}{}"] {
            let reason = Key::check_namespace(wrong).unwrap_err();
            assert!(reason.contains("remove the brace") && reason.contains("`{shop}`"), "{reason}");
        }
    }

    #[test]
    fn a_key_keeps_large_permit_counts_and_numbers() {
        let key = Key::new("lock", "k").unwrap();
        for permits in [64, 255, 256, 257, MAX_BUILT_IN_PERMITS] {
            assert_eq!(key.clone().with_permits(permits).permits(), permits);
            assert_eq!(key.at_permit(permits - 1).permit(), permits - 1);
        }
        assert_eq!(key.with_permits(usize::MAX).permits(), MAX_BUILT_IN_PERMITS);
    }

    #[test]
    fn a_key_has_1_to_4096_bytes() {
        assert!(matches!(Key::new("lock", ""), Err(LockError::InvalidKey { reason: KeyFault::Empty, .. })));
        assert!(Key::new("lock", &"x".repeat(4096)).is_ok());
        assert!(matches!(
            Key::new("lock", &"x".repeat(4097)),
            Err(LockError::InvalidKey { reason: KeyFault::TooLong { bytes: 4097 }, .. })
        ));
    }
}
