//! The parts of a URL's query string that all stores share.

use std::{fmt::Debug, time::Duration};

use super::duration;
use crate::store::overrides::Overrides;

/// The parameters that every store accepts.
pub(in crate::store) const COMMON: &[&str] = &["namespace", "ttl", "response_timeout", "owner"];

/// Splits a query string into names and values, which are still encoded.
pub(in crate::store) fn pairs(query: &str) -> impl Iterator<Item = (&str, &str)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// Applies one of the [`COMMON`] parameters to `builder`. Does nothing for any other name.
pub(in crate::store) fn set_common(name: &str, value: String, builder: &mut Overrides) -> Result<(), String> {
    match name {
        "namespace" => set_by_url(name, &mut builder.namespace, value),
        "owner" => set_by_url(name, &mut builder.owner, value),
        "ttl" => set_by_url(name, &mut builder.ttl, parse_duration(name, &value)?),
        "response_timeout" => set_by_url(name, &mut builder.response_timeout, parse_duration(name, &value)?),
        _ => Ok(()),
    }
}

/// Applies the query string of a store that only has the [`COMMON`] parameters.
pub(in crate::store) fn set_only_common(
    scheme: &str,
    query: &str,
    builder: &mut Overrides,
) -> Result<(), String> {
    let mut seen = Vec::new();
    for (name, value) in pairs(query) {
        if !COMMON.contains(&name) {
            let shown = if is_plain_name(name) { format!(" `{name}`") } else { String::new() };
            return Err(match closest(name, COMMON) {
                Some(meant) => format!("unknown URL parameter{shown}; did you mean `{meant}`?"),
                None => format!("URL parameter{shown} is not supported with `{scheme}://`; remove it"),
            });
        }
        if seen.contains(&name) {
            return Err(duplicate(name));
        }
        seen.push(name);
        set_common(name, decoded(name, value)?, builder)?;
    }
    Ok(())
}

/// Parses the value of a parameter that is a duration.
pub(in crate::store) fn parse_duration(name: &str, value: &str) -> Result<Duration, String> {
    duration::parse(value).map_err(|wrong| {
        format!(
            "invalid URL parameter `{name}`: {wrong}; expected a duration in seconds (`{name}=30`) or with the \
             units ms, s, m, h or d (`{name}=1m30s`)"
        )
    })
}

/// Returns the error message for a parameter that the URL has twice.
pub(in crate::store) fn duplicate(name: &str) -> String {
    format!("duplicate URL parameter `{name}`; set it only once")
}

/// Returns whether an unknown name looks like a parameter. Anything else may be part of a password.
pub(in crate::store) fn is_plain_name(written: &str) -> bool {
    written.len() <= 32 && written.chars().all(|char| char.is_ascii_alphanumeric() || "_-".contains(char))
}

/// Converts a name to lowercase, and removes its hyphens and underscores.
pub(in crate::store) fn normalised(name: &str) -> String {
    name.replace(['_', '-'], "").to_ascii_lowercase()
}

/// Returns the name that `written` is probably a misspelling of.
pub(in crate::store) fn closest<'a>(written: &str, names: &[&'a str]) -> Option<&'a str> {
    let written = normalised(written);
    let max_edits = if written.len() <= 3 { 1 } else { 2 };
    (0..=max_edits).find_map(|edits| {
        let is_close =
            |name: &&str| is_within_edit_distance(edits, written.as_bytes(), normalised(name).as_bytes());
        names.iter().copied().find(is_close)
    })
}

/// Applies a setting from the URL.
///
/// # Errors
/// Returns a message if the builder has a different value, so that neither value is silently ignored.
pub(in crate::store) fn set_by_url<T: PartialEq + Debug>(
    name: &str,
    setting: &mut Option<T>,
    url: T,
) -> Result<(), String> {
    if let Some(builder) = setting
        && *builder != url
    {
        return Err(format!(
            "`{name}` is {url:?} in the URL but {builder:?} in the builder; set it in only one place"
        ));
    }
    *setting = Some(url);
    Ok(())
}

/// Returns whether the Levenshtein distance between two strings is at most `edits`.
fn is_within_edit_distance(edits: usize, one: &[u8], other: &[u8]) -> bool {
    let ([first, rest @ ..], [other_first, other_rest @ ..]) = (one, other) else {
        return one.len() + other.len() <= edits;
    };
    if first == other_first {
        return is_within_edit_distance(edits, rest, other_rest);
    }
    let edited = [(one, other_rest), (rest, other), (rest, other_rest)];
    edits > 0 && edited.iter().any(|(one, other)| is_within_edit_distance(edits - 1, one, other))
}

/// Percent-decodes a parameter value, and treats `+` as a space.
pub(in crate::store) fn decoded(name: &str, value: &str) -> Result<String, String> {
    let value = value.replace('+', " ");
    let mut parts = value.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let byte = part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()).ok_or_else(|| {
            format!(
                "URL parameter `{name}` contains `%` without two hexadecimal digits; encode a percent sign \
                 as `%25`"
            )
        })?;
        bytes.push(byte);
        bytes.extend(&part.as_bytes()[2..]);
    }
    String::from_utf8(bytes).map_err(|_| {
        format!("URL parameter `{name}` is not valid UTF-8; percent-encode the UTF-8 bytes of the value")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distance_counts_edits() {
        let distance = |one: &str, other: &str| {
            (0..9).find(|edits| is_within_edit_distance(*edits, one.as_bytes(), other.as_bytes()))
        };
        assert_eq!(distance("", "abc"), Some(3));
        assert_eq!(distance("abc", "abc"), Some(0));
        assert_eq!(distance("kitten", "sitting"), Some(3));
        assert_eq!(distance("ab", "ba"), Some(2));
    }

    #[test]
    fn a_value_is_decoded_as_a_web_form_is() {
        assert_eq!(decoded("n", "a%2Fb+c%C3%A9").unwrap(), "a/b c\u{e9}");
        for value in ["%", "%4", "%g0", "%ff"] {
            assert!(decoded("n", value).is_err(), "{value}");
        }
    }
}
