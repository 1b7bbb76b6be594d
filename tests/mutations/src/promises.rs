//! Reads tests/promises.md: the guarantees, and their tests and patches.

use std::{fs, path::Path};

/// Returns the guarantees: the list items that start in bold, each with its nested list of tests.
#[must_use]
pub fn all(text: &str) -> Vec<&str> {
    let items = text.split("\n- **").skip(1);
    items.map(|item| item.split_once("\n\n").map_or(item, |(item, _)| item)).collect()
}

/// Returns the name of the patch that a guarantee links to.
#[must_use]
pub fn patch_of(guarantee: &str) -> Option<&str> {
    Some(guarantee.split_once("([patch](mutations/patches/")?.1.split_once(".patch))")?.0)
}

/// Returns the names of a guarantee's tests: the items of its nested list.
#[must_use]
pub fn tests_of(guarantee: &str) -> Vec<&str> {
    let items = guarantee.lines().filter_map(|line| line.strip_prefix("  - "));
    items.map(|item| item.trim_matches('`')).collect()
}

/// Whether a test, a file of tests or a whole test binary of this name exists: `lease`, `lease::loss` or
/// `lease::loss::a_deleted_key_stops_the_body`. A unit test has its package before it:
/// `package module::test`.
///
/// # Panics
/// If a file of the repository cannot be read.
#[must_use]
pub fn exists(root: &Path, name: &str) -> bool {
    if let Some((package, unit_test)) = name.split_once(' ') {
        let test = unit_test.rsplit("::").next().unwrap_or_default();
        return defines(&root.join(package).join("src"), test);
    }
    let parts: Vec<_> = name.split("::").collect();
    let [target, inner @ ..] = parts.as_slice() else { return false };
    let folders = [
        root.join("tests").join(target).join("tests"),
        root.join("tests").join(target),
        root.join("examples").join(target),
        root.join("tests/crates").join(target).join("tests"),
        root.join("distlock-cli/tests").join(target),
        root.join("tests").join(target.trim_start_matches("protocol-")),
    ];
    let topics =
        ["api", "apps", "locking", "servers"].map(|binary| root.join("tests").join(binary).join(target));
    let Some(folder) = topics.into_iter().chain(folders).find(|folder| folder.exists()) else { return false };
    match inner {
        [] => true,
        [test] => {
            let contract = root.join("distlock-store-tests/src");
            folder.join(format!("{test}.rs")).exists()
                || defines(&folder, test)
                || (*target == "store_contract" && defines(&contract, test))
        }
        [file, test] => {
            folder.join(file).join(format!("{test}.rs")).exists()
                || defines(&folder.join(format!("{file}.rs")), test)
        }
        _ => false,
    }
}

/// Whether a file, or one below a folder, defines a function of this name.
fn defines(path: &Path, function: &str) -> bool {
    if path.is_dir() {
        let mut entries = fs::read_dir(path).expect("a folder");
        return entries.any(|entry| defines(&entry.expect("an entry of a folder").path(), function));
    }
    path.extension().is_some_and(|extension| extension == "rs")
        && fs::read_to_string(path).is_ok_and(|text| text.contains(&format!("fn {function}(")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_without_a_test_does_not_exist() {
        let root = crate::root();
        for name in ["lease", "lease::loss", "lease::loss::a_deleted_key_stops_the_body", "protocol-model"] {
            assert!(exists(&root, name), "{name}");
        }
        for name in [
            "least",
            "lease::losses",
            "lease::loss::a_deleted_key",
            "lease::a::b::c",
            "distlock-core no_such_test",
        ] {
            assert!(!exists(&root, name), "{name}");
        }
    }
}
