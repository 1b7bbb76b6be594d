//! Turns the advisory-lock code of `docs/migrating.md` into one module for each stage of the migration.
//!
//! The page shows step 1, and says which lines to delete or replace. This script makes those edits, so that
//! `tests/advisory_locks` runs the page's own code.

use std::{env, fs, path::Path};

const PAGE: &str = "../../docs/migrating.md";

/// Text that identifies the lines to delete.
const ATTRIBUTE: &str = "distributed_lock";
const CHECK: &str = "distlock.check";
const CLOSE: &str = "close_on_drop";
const OLD_LOCK: &str = "// delete in step 2";

/// What the page offers for the `CHECK` line with sqlx 0.9.
const CHECK_METHOD: &str = "lock.check(tx).await?;";

fn main() {
    println!("cargo::rerun-if-changed={PAGE}");
    let page = fs::read_to_string(PAGE).unwrap();
    let (transaction, session) = (block(&page, "async fn deposit"), block(&page, "async fn settle"));
    write(
        "transaction.rs",
        &[
            module("old", transaction, &[ATTRIBUTE, CHECK]),
            module("step_1", transaction, &[]),
            module("step_2", transaction, &[OLD_LOCK]),
            module("step_1_unchecked", transaction, &[CHECK]),
            module("step_2_unchecked", transaction, &[OLD_LOCK, CHECK]),
        ],
    );
    write(
        "session.rs",
        &[
            module("old", session, &[ATTRIBUTE, CHECK, CLOSE]),
            module("step_1", session, &[]),
            module("step_2", session, &[OLD_LOCK]),
            module("step_1_unclosed", session, &[CLOSE]),
            module("step_2_unchecked", session, &[OLD_LOCK, CHECK]),
        ],
    );

    assert!(page.contains(CHECK_METHOD), "{PAGE} lacks `{CHECK_METHOD}`");
    let check = transaction.lines().find(|line| line.contains(CHECK)).expect("a line with the check");
    let with_method = transaction.replace(check, CHECK_METHOD);
    write(
        "check_method.rs",
        &[module("step_1", &with_method, &[]), module("step_2", &with_method, &[OLD_LOCK])],
    );
}

/// Returns the Rust block that contains `text`.
fn block<'a>(page: &'a str, text: &str) -> &'a str {
    let mut blocks = page.split("```").filter_map(|part| part.strip_prefix("rust\n"));
    blocks.find(|code| code.contains(text)).unwrap_or_else(|| panic!("{PAGE} has no block with `{text}`"))
}

/// Returns a module with `code`, without the lines that contain any of `deleted`. It uses its parent's `sqlx`.
fn module(name: &str, code: &str, deleted: &[&str]) -> String {
    let lines: Vec<_> = code.lines().filter(|line| !deleted.iter().any(|text| line.contains(text))).collect();
    let mut code = lines.join("\n").replace("async fn", "pub async fn").replace("sqlx::", "super::sqlx::");
    if deleted.contains(&CHECK) {
        code = code.replace(", guard = lock", "");
    }
    format!("pub mod {name} {{\n{code}\n}}\n")
}

fn write(file: &str, modules: &[String]) {
    fs::write(Path::new(&env::var_os("OUT_DIR").unwrap()).join(file), modules.concat()).unwrap();
}
