//! The indexes name every page and every example, and the code of every page is compiled.

use std::fs;

use crate::{INDEX, manual, none, root, text};

#[test]
fn the_index_of_examples_names_every_example() {
    let index = text("examples/README.md");
    let entries = fs::read_dir(root().join("examples")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let is_linked =
        |name: &str| [")", "/", ".rs)"].iter().any(|end| index.contains(&format!("]({name}{end}")));
    let missing = names.filter(|name| name != "README.md" && !is_linked(name));
    none(missing.map(|name| format!("examples/README.md: say what {name} shows, and how to run it")));
}

#[test]
fn the_index_names_every_page_and_its_code_is_compiled() {
    let (index, guide) = (text(INDEX), text("src/guide.rs"));
    for (file, page) in manual() {
        let link = file.replace("docs/", "][");
        assert!(index.contains(&link), "{INDEX}: name {file} in a table of pages");
        assert!(guide.contains(&format!("\"../{file}\"")), "src/guide.rs: include {file}");
        // `tests/drivers` compiles this block, with a version of sqlx that the doctests do not have.
        let wrapper = text("tests/drivers/tests/sqlx_0_8/wrapper.rs");
        let page = page.replace(&format!("```rust,ignore\n{wrapper}"), "");
        assert!(!page.contains("```rust,ignore"), "{file}: a block is ignored; let it compile");
    }
}

/// A type of another crate binds the major version of ours to that crate's.
#[test]
fn every_foreign_type_in_the_public_interface_is_justified() {
    let (listing, reasons) = (text("tests/tidy/public-api.txt"), text("tests/tidy/foreign-types.md"));
    let paths =
        listing.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).map(|path| path.trim_matches(':'));
    let is_foreign = |path: &&str| {
        let own = [
            "std",
            "proc_macro",
            "distlock_core",
            "distlock_macros",
            "testing",
            "store",
            "diagnosis",
            "schema",
            "sealed",
        ];
        path.split_once("::").is_some_and(|(first, _)| first == first.to_lowercase() && !own.contains(&first))
    };
    none(
        paths
            .filter(is_foreign)
            .filter(|path| !reasons.contains(&format!("`{path}`")))
            .map(|path| format!("tests/tidy/foreign-types.md: say why {path} is worth it")),
    );
}

/// The README and the index promise that these files are enough to write a service whose handlers take locks.
#[test]
fn the_short_path_has_at_most_80_kb_for_each_store() {
    let common = [
        "README.md",
        "docs/tutorial.md",
        "docs/using.md",
        "docs/billing.md",
        "examples/billing/src/main.rs",
        "examples/billing/src/schema.sql",
    ];
    let common: usize = common.map(|file| text(file).len()).iter().sum();
    for store in ["docs/redis.md", "docs/postgres.md", "docs/file.md"] {
        let bytes = common + text(store).len();
        assert!(bytes <= 80_000, "with {store}, the path has {bytes} bytes; move a rare case off the path");
    }
}
