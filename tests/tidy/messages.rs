//! The manual has an entry for each variant of `LockError` and for each log event.

use std::collections::BTreeSet;

use proc_macro2::{TokenStream, TokenTree};
use syn::{Item, Lit};

use crate::{files, none, text};

const ERRORS: &str = "docs/using.md";
const EVENTS: &str = "docs/monitoring.md";

const LEVELS: [&str; 5] = ["ERROR", "WARN", "INFO", "DEBUG", "TRACE"];

/// Returns an event as `WARN lock lost`. Its message is the last argument of the macro.
fn event(level: &TokenTree, arguments: TokenStream) -> Option<String> {
    let level = level.to_string().to_uppercase();
    let Some(TokenTree::Literal(message)) = arguments.into_iter().last() else { return None };
    let Lit::Str(message) = Lit::new(message) else { return None };
    LEVELS.contains(&level.as_str()).then(|| format!("{level} {}", message.value()))
}

/// Finds the events in code, except in its tests.
fn scan(tokens: TokenStream, found: &mut BTreeSet<String>) {
    let tokens: Vec<_> = tokens.into_iter().collect();
    let group = |at: usize| match tokens.get(at) {
        Some(TokenTree::Group(group)) => Some(group.stream()),
        _ => None,
    };
    let mut at = 0;
    while let Some(token) = tokens.get(at) {
        at += 1;
        match token {
            TokenTree::Punct(sign) if sign.as_char() == '#' => {
                let attribute = group(at).unwrap_or_default().to_string().replace(' ', "");
                if attribute.starts_with("cfg(test") || attribute.starts_with("cfg(all(test") {
                    let is_end = |token: &TokenTree| token.to_string().starts_with(['{', ';']);
                    at += tokens[at..].iter().position(is_end).map_or(0, |end| end + 1);
                }
            }
            // `tracing::warn!(..)`
            TokenTree::Ident(name) if name == "tracing" => {
                found.extend(group(at + 4).and_then(|arguments| event(&tokens[at + 2], arguments)));
            }
            // The core's own macro, whose first argument is the level.
            TokenTree::Ident(name) if name == "event" => {
                let arguments = group(at + 1).unwrap_or_default();
                let level = arguments.clone().into_iter().next();
                found.extend(level.and_then(|level| event(&level, arguments)));
            }
            TokenTree::Group(group) => scan(group.stream(), found),
            _ => {}
        }
    }
}

fn events() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for source in files("distlock-core/src", ".rs").into_values().chain(files("src", ".rs").into_values()) {
        scan(source.parse().expect("tokens"), &mut found);
    }
    found
}

/// The variants of a public enum of errors.
fn variants(name: &str) -> Vec<String> {
    let sources = files("distlock-core/src/types/error", ".rs").into_values();
    let items = sources.flat_map(|source| syn::parse_file(&source).expect("a source").items);
    let mut enums = items.filter_map(|item| match item {
        Item::Enum(item) if item.ident == name => Some(item),
        _ => None,
    });
    let found = enums.next().unwrap_or_else(|| panic!("no enum {name}"));
    found.variants.into_iter().map(|variant| variant.ident.to_string()).collect()
}

/// The reasons of a loss and the kinds of store errors are only in their rustdoc.
#[test]
fn every_variant_of_lock_error_has_a_row() {
    let page = text(ERRORS);
    let cells: Vec<_> =
        page.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next()).collect();
    let has_row = |name: &String| cells.iter().any(|cell| cell.contains(&format!("`{name}`")));
    let missing = variants("LockError").into_iter().filter(|name| !has_row(name));
    none(missing.map(|name| format!("{ERRORS}: add a row for `{name}`")));
}

#[test]
fn the_tables_of_events_are_those_of_the_source() {
    let page = text(EVENTS);
    let rows = page.lines().filter_map(|line| {
        let (level, rest) = line.strip_prefix("| ")?.split_once(" | `")?;
        let text = rest.split(" |").next()?.trim_matches(['`', ' ']);
        LEVELS.contains(&level).then(|| format!("{level} {text}"))
    });
    assert_eq!(events(), rows.collect(), "the source, and the tables of {EVENTS}");
}
