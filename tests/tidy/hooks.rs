//! The core takes its mutexes and atomics from `util::sync`, so that `faults threads` can switch threads at each of them.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::{files, none};

const CORE: &str = "distlock-core/src";
/// The hooks themselves, and the code that `faults threads` does not run.
const EXEMPT: [&str; 7] = [
    "util/sync",
    "runtime/blocking.rs",
    "web/",
    "store/file/",
    "store/postgres/",
    "store/quorum/",
    "store/resolver.rs",
];

/// Stands for an import of `std::sync` itself, after which `sync::Mutex` looks like the hooked type.
const WHOLE_MODULE: &str = "sync::{self}";

fn lacks_hooks(name: &str) -> bool {
    name.starts_with("Atomic") || matches!(name, "Mutex" | "RwLock" | "Condvar" | "mpsc" | "*" | WHOLE_MODULE)
}

/// Returns the words of the path at the start of `tokens`, including all branches of a tree such as `a::{b, c::d}`.
fn words_of_path(tokens: &[TokenTree]) -> Vec<String> {
    let mut words = Vec::new();
    for token in tokens {
        match token {
            TokenTree::Ident(name) => words.push(name.to_string()),
            TokenTree::Punct(mark) if mark.as_char() == ':' => {}
            TokenTree::Punct(mark) if mark.as_char() == '*' => words.push("*".to_owned()),
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                let tree = Vec::from_iter(group.stream());
                words.extend(tree.split(|token| token.to_string() == ",").flat_map(words_of_path));
                break;
            }
            _ => break,
        }
    }
    let imports_itself = |pair: &[String]| pair == ["sync", "self"];
    if words.last().is_some_and(|word| word == "sync") || words.windows(2).any(imports_itself) {
        words.push(WHOLE_MODULE.to_owned());
    }
    words
}

/// Returns the primitives without hooks that the code takes from std.
fn primitives_of_std(code: TokenStream) -> Vec<String> {
    let tokens = Vec::from_iter(code);
    let mut found = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        match token {
            TokenTree::Group(group) => found.extend(primitives_of_std(group.stream())),
            TokenTree::Ident(name) if name == "std" || name == "core" || name == "atomic" => {
                found.extend(words_of_path(&tokens[at..]).into_iter().filter(|word| lacks_hooks(word)));
            }
            _ => {}
        }
    }
    found.sort();
    found.dedup();
    found
}

#[test]
fn the_core_takes_mutexes_and_atomics_from_util_sync() {
    let mut sources = files(CORE, ".rs");
    sources.retain(|file, _| !EXEMPT.iter().any(|exempt| file.starts_with(&format!("{CORE}/{exempt}"))));
    assert!(sources.len() > 100, "{} files", sources.len());
    none(sources.iter().flat_map(|(file, source)| {
        primitives_of_std(source.parse().expect("the file is Rust")).into_iter().map(move |name| {
            format!("{file}: `faults threads` cannot switch threads at std's `{name}`; use `util::sync`")
        })
    }));
}

#[test]
fn a_primitive_of_std_is_found_however_it_is_imported() {
    let found = |code: &str| primitives_of_std(code.parse().unwrap());
    assert_eq!(found("use std::{mem, sync::{Arc, atomic::{AtomicU8, Ordering}}};"), ["AtomicU8"]);
    assert_eq!(found("struct A { b: std::sync::Mutex<u8> }"), ["Mutex"]);
    assert_eq!(found("use std::sync::atomic; fn a() { atomic::AtomicBool::new(true); }"), ["AtomicBool"]);
    assert_eq!(found("use std::sync::atomic::*;"), ["*"]);
    for import in ["use std::sync;", "use std::{sync, time};", "use std::sync::{self, Arc};"] {
        assert_eq!(found(import), [WHOLE_MODULE], "{import}");
    }
    assert_eq!(found("use std::sync::atomic::Ordering; use crate::util::sync::{AtomicU8, Mutex};"), [""; 0]);
}
