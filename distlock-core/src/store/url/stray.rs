//! Rejects stray text in a URL, such as a comment from an env file.
//!
//! A shell removes comments, quotes and backslashes, but systemd and Docker keep some of them. Two processes that read
//! the same file could therefore use different namespaces or directories, and both hold a lock.
//!
//! The text is rejected instead of removed, because running processes may hold locks under a name that includes
//! it. All checks see the URL before it is decoded, so percent-encoding marks a character as intended.

use super::{is_invisible, is_quote, query};

/// The parameters that hold a password, in which any character may be intended.
const PASSWORDS: [&str; 3] = ["password", "pass", "sentinel_pass"];

const COMMENT: &str = "the URL contains a comment (whitespace and `#`), which some env files keep as part of the \
     value; move the comment to a separate line, or write `#` as `%23` if it is not a comment";

const SECOND_QUESTION_MARK: &str =
    "the URL has a second `?`; separate parameters with `&`, or write `?` as `%3F` in a value or a password";

/// How some JSON encoders write `&`.
const JSON_AMPERSAND: &str = r"\u0026";

/// Splits the part of a URL after its scheme and credentials into the location and the query string.
///
/// # Errors
/// Returns a message if either part contains stray text.
pub(in crate::store) fn split_query(rest: &str) -> Result<(&str, &str), String> {
    let (location, parameters) = rest.split_once('?').unwrap_or((rest, ""));
    check_location(location)?;
    query::pairs(parameters).try_for_each(|(name, value)| check_parameter(name, value))?;
    check_escapes(location, parameters)?;
    Ok((location, parameters))
}

/// Fails if a part of the URL that names the locks starts or ends with an invisible character or a quote.
pub(in crate::store) fn check_ends(part: &str, text: &str) -> Result<(), String> {
    let Some((position, char)) = stray_end(text) else { return Ok(()) };
    Err(stray_character(&format!("the URL's {part} {position} with"), char))
}

/// Like [`check_ends`], for a namespace that was passed to the builder, which has no percent-encoding.
pub(crate) fn check_builder_namespace(namespace: &str) -> Result<(), String> {
    let Some((position, char)) = stray_end(namespace) else { return Ok(()) };
    Err(format!(
        "the namespace {namespace:?} {position} with {}; remove it, or use `.verbatim_namespace(..)` if locks or \
         completion records are already stored under this name",
        describe(char)
    ))
}

/// Returns an invisible character or a quote with which `text` "starts" or "ends".
fn stray_end(text: &str) -> Option<(&'static str, char)> {
    let ends = [("starts", text.chars().next()?), ("ends", text.chars().next_back()?)];
    ends.into_iter().find(|&(_, char)| is_invisible(char) || is_quote(char))
}

fn check_location(location: &str) -> Result<(), String> {
    // In `/builds/job #12/locks`, the `#` belongs to the name of a directory.
    let is_numbered_directory = |text: &str| {
        let after_number = text.trim_start_matches(|char: char| char.is_ascii_digit());
        after_number.len() < text.len() && after_number.starts_with(['/', '\\'])
    };
    if !comments(location).all(is_numbered_directory) {
        return Err(COMMENT.to_owned());
    }
    // `/R&D/year=2030` is a path.
    let has_parameter = |segment: &str| segment.split_once('&').is_some_and(|(_, after)| after.contains('='));
    if location.split(['/', '\\']).any(has_parameter) {
        return Err(
            "the URL's parameters start with `&`; put `?` before the first one, or write `&` as `%26` \
                    if it is part of the path"
                .to_owned(),
        );
    }
    Ok(())
}

fn check_parameter(name: &str, value: &str) -> Result<(), String> {
    if PASSWORDS.contains(&name) {
        // A server that does not check passwords would accept this one, and the namespace would be lost.
        return if value.contains("?namespace=") { Err(SECOND_QUESTION_MARK.to_owned()) } else { Ok(()) };
    }
    if comments(name).chain(comments(value)).next().is_some() {
        return Err(COMMENT.to_owned());
    }
    // In `?schema=public?sslmode=require`, the second parameter would be lost.
    if name.contains('?') || value.split_once('?').is_some_and(|(_, after)| after.contains('=')) {
        return Err(SECOND_QUESTION_MARK.to_owned());
    }
    if name == "namespace" { check_namespace(value) } else { Ok(()) }
}

/// Fails if a separator still has the escape that a shell or a JSON parser would have removed.
fn check_escapes(location: &str, parameters: &str) -> Result<(), String> {
    // A Windows path can end with a backslash.
    let is_only_backslash_last = location.strip_suffix('\\').is_some_and(|rest| !rest.contains('\\'));
    if is_only_backslash_last && !parameters.is_empty() && !cfg!(windows) {
        return Err(escaped_separator(r"\?", "a shell", '?'));
    }
    let (before_last_ampersand, _) = parameters.rsplit_once('&').unwrap_or_default();
    // A password can end with a backslash, and a wrong one cannot select other locks.
    let has_backslash = |(name, value): (&str, &str)| value.ends_with('\\') && !PASSWORDS.contains(&name);
    if query::pairs(before_last_ampersand).any(has_backslash) {
        return Err(escaped_separator(r"\&", "a shell", '&'));
    }
    if query::pairs(parameters).any(|(name, value)| has_json_ampersand(name, value)) {
        return Err(escaped_separator(JSON_AMPERSAND, "a JSON parser", '&'));
    }
    Ok(())
}

/// Returns whether a parameter has a [`JSON_AMPERSAND`] that is not just part of a password or a Windows path.
fn has_json_ampersand(name: &str, value: &str) -> bool {
    // The shortest name is `db`.
    let starts_parameter = |text: &str| {
        text.split_once('=').is_some_and(|(name, _)| name.len() >= 2 && !name.contains(['/', '\\']))
    };
    let is_separator = |after: &str| {
        name == "namespace" || starts_parameter(after) || (after.is_empty() && !PASSWORDS.contains(&name))
    };
    name.contains(JSON_AMPERSAND) || value.split(JSON_AMPERSAND).skip(1).any(is_separator)
}

fn escaped_separator(escaped: &str, reader: &str, separator: char) -> String {
    format!(
        "the URL contains `{escaped}`, an escaped `{separator}` that {reader} decodes but other readers keep; write a \
         plain `{separator}`, or write the backslash as `%5C` if it is intended"
    )
}

/// Any string is a valid namespace, so no later step would notice a mistake.
fn check_namespace(namespace: &str) -> Result<(), String> {
    if namespace.contains('?') {
        return Err(SECOND_QUESTION_MARK.to_owned());
    }
    check_ends("namespace", namespace)?;
    if let Some(char) = namespace.chars().find(|&char| char == '#' || char.is_control()) {
        return Err(stray_character("the URL's namespace contains", char));
    }
    let is_parameter =
        |text: &str| text.split_once('=').is_some_and(|(name, _)| query::COMMON.contains(&name));
    if namespace.split([';', ',', ' ']).skip(1).any(is_parameter) {
        return Err(
            "the URL's namespace contains another parameter; separate parameters with `&`, or write `=` \
                    as `%3D` if it is part of the namespace"
                .to_owned(),
        );
    }
    Ok(())
}

/// Returns the text after each `#` that follows whitespace, which is where a shell starts a comment.
fn comments(text: &str) -> impl Iterator<Item = &str> {
    let signs = text.match_indices('#').map(|(at, _)| at);
    signs.filter(|&at| text[..at].ends_with(is_invisible)).map(|at| &text[at + 1..])
}

fn describe(char: char) -> String {
    match char {
        '#' => "`#`, which starts a comment in some env files".to_owned(),
        '\r' => "a carriage return, probably from a file with Windows line endings (CRLF)".to_owned(),
        '\n' => "a line break".to_owned(),
        _ if is_quote(char) => "a quote, which some env files keep as part of the value".to_owned(),
        _ => format!("whitespace or an invisible character ({char:?})"),
    }
}

fn stray_character(problem: &str, char: char) -> String {
    let cause = describe(char);
    let encoded: Vec<_> = char.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect();
    format!("{problem} {cause}; remove it, or write it as `{}` if it is part of the name", encoded.concat())
}
