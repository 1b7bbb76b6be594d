//! Parses the `Idempotency-Key` header, for `IdempotencyLayer` and for handlers of any framework.

/// The maximum length of a client's key, as in Stripe's API.
const MAX_KEY_BYTES: usize = 255;

/// What common languages send for a missing value. All such requests of a caller would share one response.
const MISSING_VALUES: [&str; 11] = [
    "undefined",
    "null",
    "(null)",
    "<null>",
    "none",
    "nil",
    "<nil>",
    "nan",
    "[object object]",
    "[object promise]",
    "00000000-0000-0000-0000-000000000000",
];

/// Returns the key in a request's `Idempotency-Key` header, by the same rules as `IdempotencyLayer`.
///
/// Use this instead of reading the header yourself, or a retry can look like a new request, and a new request like a
/// retry. Pass all values of the header, which `get_all` returns in both axum and actix-web. This function needs no
/// Cargo feature.
///
/// The key may be quoted or not: `"abc"` and `abc` are the same key. Parameters after a quoted key, as in `"abc";v=1`,
/// are ignored. Two callers can choose the same key, so include the caller in your lock key.
///
/// # Errors
/// Fails if the header is missing, repeated or malformed, or has a placeholder such as `undefined`. Respond with 400 and
/// the error's message.
///
/// # Examples
/// ```
/// # extern crate distlock_core as distlock;
/// use axum::http::{HeaderMap, StatusCode};
///
/// async fn pay(headers: HeaderMap) -> Result<String, (StatusCode, String)> {
///     let key = distlock::parse_idempotency_key(headers.get_all("idempotency-key"))
///         .map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
///     Ok(format!("paid with the key {key}"))
/// }
/// ```
#[doc(alias("Idempotency-Key", "idempotency key"))]
pub fn parse_idempotency_key(
    values: impl IntoIterator<Item: AsRef<[u8]>>,
) -> Result<String, IdempotencyKeyError> {
    let mut values = values.into_iter();
    let value = values.next().ok_or(IdempotencyKeyError::Missing)?;
    let is_printable = |text: &&str| text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    let text = str::from_utf8(value.as_ref()).ok().filter(is_printable);
    let key = text.and_then(unquote).ok_or(IdempotencyKeyError::Invalid)?;
    if MISSING_VALUES.iter().any(|missing| key.eq_ignore_ascii_case(missing)) {
        return Err(IdempotencyKeyError::Placeholder);
    }
    let is_valid = (1..=MAX_KEY_BYTES).contains(&key.len()) && values.next().is_none();
    if is_valid { Ok(key) } else { Err(IdempotencyKeyError::Invalid) }
}

/// The error of [`parse_idempotency_key`]. Its message is meant for the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message().replace("{header}", "idempotency key"))]
#[non_exhaustive]
pub enum IdempotencyKeyError {
    /// The request does not have the header.
    Missing,
    /// The request has several keys, as in `k, k`, or a key that is not 1 to 255 printable ASCII characters.
    Invalid,
    /// The key stands for a missing value, such as `undefined`, `null` or the nil UUID.
    Placeholder,
}

impl IdempotencyKeyError {
    /// Returns the message, in which `{header}` stands for the header's name.
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::Missing => "this request requires the {header} header",
            Self::Invalid => {
                "send one {header} header with 1 to 255 printable ASCII characters and no comma, such as a UUID"
            }
            Self::Placeholder => {
                "the {header} header stands for a missing value; send a unique key, such as a random UUID"
            }
        }
    }
}

/// Parses a string item of RFC 9651, which the IETF draft specifies, or returns an unquoted value as it is,
/// which is what most clients send. Returns `None` if the item is malformed.
fn unquote(value: &str) -> Option<String> {
    if !value.starts_with('"') {
        // Clients and proxies join repeated headers with a comma, so `k, k` is a retry of `k`, and not a new key.
        return (!value.contains(',')).then(|| value.to_owned());
    }
    let (key, mut rest) = split_string(value)?;
    // The draft defines no parameters, so they are not part of the key.
    while !rest.is_empty() {
        rest = skip_parameter(rest)?;
    }
    Some(key)
}

/// Parses the quoted string at the start of `text`, and returns its value and the text after it.
fn split_string(text: &str) -> Option<(String, &str)> {
    let (mut value, mut chars) = (String::new(), text.strip_prefix('"')?.chars());
    loop {
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => value.push(chars.next().filter(|escaped| matches!(escaped, '"' | '\\'))?),
            char => value.push(char),
        }
    }
}

/// Returns the text after a leading `;name` or `;name=value`. The value is only parsed far enough to find its
/// end, so that a second key after a comma is noticed.
fn skip_parameter(text: &str) -> Option<&str> {
    let name = text.strip_prefix(';')?.trim_start_matches(' ');
    if !name.starts_with(|char: char| char.is_ascii_lowercase() || char == '*') {
        return None;
    }
    let rest = name.trim_start_matches(|char| !matches!(char, ';' | ',' | ' ' | '"'));
    if rest.starts_with('"') { Some(split_string(rest)?.1) } else { Some(rest) }
}
