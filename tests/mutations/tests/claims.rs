//! Each promise has a claim in tests/mutations/claims.md.

use std::fs;

use mutations::{claims, promises, root};

fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

#[test]
fn every_promise_has_one_claim_in_layers_and_without_numbers() {
    let promises = promises::all(&read("tests/promises.md"));
    assert!(promises.len() > 50, "{} promises", promises.len());
    assert_eq!(claims::faults(&claims::parse(&read("tests/mutations/claims.md")), &promises), [""; 0]);
}
