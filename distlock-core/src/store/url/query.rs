//! The parts of a URL's query string that all stores share.

use std::{fmt::Debug, time::Duration};

use percent_encoding::percent_decode_str;
use strsim::osa_distance;

use super::{duration, risks};
use crate::store::overrides::Overrides;

/// The parameters that every store accepts.
pub(in crate::store) const COMMON: &[&str] =
    &["namespace", "ttl", "response_timeout", "owner", "accept_risk"];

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
        "accept_risk" => risks::parse(&value).map(|risks| builder.accepted_risks.extend(risks)),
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
    let distances = names.iter().map(|name| (osa_distance(&written, &normalised(name)), *name));
    distances.filter(|(edits, _)| *edits <= max_edits).min_by_key(|(edits, _)| *edits).map(|(_, name)| name)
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

/// Percent-decodes a parameter value, and treats `+` as a space. A `%` without two hexadecimal digits stands for itself.
pub(in crate::store) fn decoded(name: &str, value: &str) -> Result<String, String> {
    percent_decode_str(&value.replace('+', " ")).decode_utf8().map(String::from).map_err(|_| {
        format!("URL parameter `{name}` is not valid UTF-8; percent-encode the UTF-8 bytes of the value")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swapped_letters_count_as_one_edit() {
        assert_eq!(closest("tlt", COMMON), Some("ttl"));
        assert_eq!(closest("lxt", COMMON), None);
    }

    #[test]
    fn a_value_is_decoded_as_a_web_form_is() {
        assert_eq!(decoded("n", "a%2Fb+c%C3%A9").unwrap(), "a/b c\u{e9}");
        for value in ["%", "%4", "%g0"] {
            assert_eq!(decoded("n", value).as_deref(), Ok(value));
        }
        decoded("n", "%ff").unwrap_err();
    }
}
