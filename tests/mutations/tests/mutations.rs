//! The patches, and tests/promises.md, fit the sources as they are.
//!
//! Almost any change to the core moves some patch, so only `./test.sh long patches` checks the patches.

use std::fs;

use mutations::{patch, promises, root, tree, variants};

#[track_caller]
fn none(faults: &[String]) {
    assert!(faults.is_empty(), "{} faults:\n{}\n", faults.len(), faults.join("\n"));
}

fn page() -> String {
    fs::read_to_string(root().join("tests/promises.md")).unwrap()
}

#[test]
#[ignore = "run by `./test.sh long patches`"]
fn every_patch_names_a_promise_and_a_test() {
    let promises = promises::all(&page());
    let patches = patch::read_all(&root()).unwrap_or_else(|faults| panic!("{}", faults.join("\n")));
    let unknown = patches.iter().filter(|patch| !promises.contains(&patch.promise));
    none(
        &unknown
            .map(|patch| format!("{}.patch: no row of tests/promises.md has `{}`", patch.name, patch.promise))
            .collect::<Vec<_>>(),
    );
}

#[test]
#[ignore = "run by `./test.sh long patches`"]
fn every_patch_applies() {
    let root = root();
    if tree::tracked(&root).is_none() {
        println!("skipped: the sources are not a git checkout");
        return;
    }
    let patches = patch::read_all(&root).unwrap_or_else(|faults| panic!("{}", faults.join("\n")));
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
    if tree::tracked(&root).is_none() {
        println!("skipped: the sources are not a git checkout");
        return;
    }
    let names = variants::names(&root).unwrap();
    let fault = |name: &String| match variants::patch_of(&root, name) {
        Some(patch) => tree::check(&root, &patch).err().map(|fault| format!("{name}.patch: {fault}")),
        None => Some(format!("tests/faults/broken.md: no patch `{name}`")),
    };
    assert!(names.len() > 50, "{} names", names.len());
    none(&names.iter().filter_map(fault).collect::<Vec<_>>());
}

#[test]
fn every_test_that_the_promises_name_exists() {
    let (root, names) = (root(), promises::tests(&page()));
    assert!(names.len() > 40, "{} names", names.len());
    none(&names.into_iter().filter(|name| !promises::exists(&root, name)).collect::<Vec<_>>());
}
