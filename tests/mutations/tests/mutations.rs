//! The patches, and tests/promises.md, fit the sources as they are.
//!
//! Almost any change to the core moves some patch, so only `./test.sh long patches` checks that they apply.
//! The GitHub workflow runs it once a week.

use std::{collections::BTreeSet, fs};

use mutations::{patch, promises, root, tree, variants};

#[track_caller]
fn none(faults: &[String]) {
    assert!(faults.is_empty(), "{} faults:\n{}\n", faults.len(), faults.join("\n"));
}

fn page() -> String {
    fs::read_to_string(root().join("tests/promises.md")).unwrap()
}

#[test]
fn every_guarantee_has_a_patch_and_every_patch_a_guarantee() {
    let (page, patches) = (page(), patch::read_all(&root()).unwrap());
    let linked: BTreeSet<_> = promises::all(&page)
        .into_iter()
        .map(|guarantee| promises::patch_of(guarantee).unwrap_or_else(|| panic!("no patch: {guarantee}")))
        .collect();
    let existing: BTreeSet<_> = patches.iter().map(|patch| patch.name.as_str()).collect();
    let unmatched: Vec<_> = linked.symmetric_difference(&existing).collect();
    assert!(unmatched.is_empty(), "missing, or not linked in tests/promises.md: {unmatched:?}");
}

#[test]
#[ignore = "run by `./test.sh long patches`"]
fn every_patch_applies() {
    let root = root();
    assert!(tree::tracked(&root).is_some(), "this test needs a git checkout");
    let patches = patch::read_all(&root).unwrap();
    assert!(!patches.is_empty());
    let fault = |patch: &patch::Patch| {
        tree::check(&root, &patch.file).err().map(|fault| format!("{}.patch: {fault}", patch.name))
    };
    none(&patches.iter().filter_map(fault).collect::<Vec<_>>());
}

#[test]
#[ignore = "run by `./test.sh long patches`"]
fn every_patch_that_the_simulation_has_to_notice_applies() {
    let root = root();
    assert!(tree::tracked(&root).is_some(), "this test needs a git checkout");
    let names = variants::names(&root).unwrap();
    let fault = |name: &String| match variants::patch_of(&root, name) {
        Some(patch) => tree::check(&root, &patch).err().map(|fault| format!("{name}.patch: {fault}")),
        None => Some(format!("tests/faults/broken.md: no patch `{name}`")),
    };
    assert!(names.len() > 15, "{} names", names.len());
    none(&names.iter().filter_map(fault).collect::<Vec<_>>());
}

#[test]
fn every_guarantee_names_tests_that_exist() {
    let (root, page) = (root(), page());
    let guarantees = promises::all(&page);
    assert!(guarantees.len() > 40, "{} guarantees", guarantees.len());
    let mut faults = Vec::new();
    for guarantee in guarantees {
        let names = promises::tests_of(guarantee);
        assert!(!names.is_empty(), "no test: {guarantee}");
        let missing = names.into_iter().filter(|name| !promises::exists(&root, name));
        faults.extend(missing.map(|name| format!("tests/promises.md: no test `{name}`")));
    }
    none(&faults);
}

#[test]
fn a_guarantee_is_not_credited_with_the_patch_or_tests_of_the_next() {
    const INDEX: &str = "\
# Index

- **`once` holds.** ([patch](mutations/patches/first.patch))
  - `lease::loss`
  - `core x::y`
- **It lasts.**
  ([patch](mutations/patches/second.patch))
- **It has no patch.**
  - `lease`

- Another list
  - `other`
";
    let found: Vec<_> = promises::all(INDEX)
        .into_iter()
        .map(|item| (promises::patch_of(item), promises::tests_of(item)))
        .collect();
    let first = (Some("first"), vec!["lease::loss", "core x::y"]);
    assert_eq!(found, [first, (Some("second"), vec![]), (None, vec!["lease"])]);
}
