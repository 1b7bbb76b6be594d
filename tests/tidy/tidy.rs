//! What only this project can know about its sources and pages. Compilers, lints and other public tools check
//! the rest.

mod hooks;
mod imports;
mod layers;
mod links;
mod messages;
mod metrics;
mod packages;
mod pages;
mod public_api;
mod runner;
mod scripts;
mod workflow;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// The repository's root.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn text(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// The files below a folder whose names have an ending, by their path from the root.
fn files(folder: &str, ending: &str) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(root().join(folder)).unwrap_or_else(|error| panic!("{folder}: {error}")) {
        let entry = entry.expect("an entry of a folder");
        let name = format!("{folder}/{}", entry.file_name().to_string_lossy());
        if entry.path().is_dir() {
            found.append(&mut files(&name, ending));
        } else if name.ends_with(ending) {
            let text = text(&name);
            found.insert(name, text);
        }
    }
    found
}

/// The manual's index, which is also the documentation of `distlock::guide`.
const INDEX: &str = "docs/README.md";

/// The manual's pages in `docs/`, without the index and without symbolic links to them.
fn manual() -> BTreeMap<String, String> {
    let mut pages = files("docs", ".md");
    pages.retain(|file, _| file != INDEX && !root().join(file).is_symlink());
    pages
}

#[track_caller]
fn none(complaints: impl IntoIterator<Item = String>) {
    let complaints = Vec::from_iter(complaints);
    assert!(complaints.is_empty(), "{} complaints:\n{}\n", complaints.len(), complaints.join("\n"));
}
