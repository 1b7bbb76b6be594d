// The one table of conflicting options. The attribute, the builder and the CLI each have a `conflicts` test that
// includes this file.

#[derive(Debug, Clone, Copy, PartialEq)]
enum Interface {
    Attribute,
    Builder,
    Cli,
}
use Interface::{Attribute, Builder, Cli};

/// The options, spelled as in the attribute. A call has `wait`, unless it has `no-wait`.
const OPTIONS: [&str; 14] = [
    "keys",
    "once",
    "permits=2",
    "permits=1",
    "shared",
    "fenced",
    "at_least",
    "lock_delay",
    "renew=false",
    "fair=false",
    "on_lost=finish",
    "release=background",
    "max_hold",
    "no-wait",
];

/// The options that the CLI does not have.
const NOT_IN_CLI: [&str; 5] = ["lock_delay", "renew=false", "fair=false", "on_lost=finish", "release=background"];

/// Pairs of options in the order of `OPTIONS`, and the interfaces that reject them. Every other pair is accepted.
const CONFLICTS: &[(&str, &str, &[Interface])] = &[
    ("keys", "once", &[Attribute, Builder, Cli]),
    ("keys", "permits=2", &[Attribute, Builder, Cli]),
    ("keys", "fair=false", &[Attribute, Builder]),
    ("once", "permits=2", &[Attribute, Builder, Cli]),
    ("once", "shared", &[Attribute, Builder, Cli]),
    ("once", "at_least", &[Attribute, Builder, Cli]),
    ("once", "renew=false", &[Attribute, Builder]),
    ("once", "fair=false", &[Attribute, Builder]),
    ("once", "on_lost=finish", &[Attribute, Builder]),
    ("once", "release=background", &[Attribute, Builder]),
    ("permits=2", "shared", &[Attribute, Builder, Cli]),
    ("permits=2", "fenced", &[Attribute, Builder, Cli]),
    ("permits=2", "fair=false", &[Attribute, Builder]),
    ("shared", "fenced", &[Attribute, Builder, Cli]),
    ("shared", "at_least", &[Attribute, Builder, Cli]),
    ("shared", "lock_delay", &[Attribute, Builder]),
    ("shared", "fair=false", &[Attribute, Builder]),
    // The builder accepts the remaining pairs. They are harmless, and existing programs may use them.
    //
    // One permit is a plain lock. The builder only sees the number, but the others see that the option is present.
    ("keys", "permits=1", &[Attribute, Cli]),
    ("once", "permits=1", &[Attribute, Cli]),
    ("permits=1", "shared", &[Attribute, Cli]),
    ("permits=1", "fenced", &[Attribute, Cli]),
    ("permits=1", "fair=false", &[Attribute]),
    // Such a call never takes over a lease, so `fair = false` cannot make its acquire faster.
    ("fenced", "fair=false", &[Attribute]),
    ("renew=false", "fair=false", &[Attribute]),
    ("fair=false", "no-wait", &[Attribute]),
];

/// Returns every pair of an interface's options, and whether the interface must reject the pair.
fn cases(interface: Interface) -> Vec<([&'static str; 2], bool)> {
    let has = |option: &&str| interface != Cli || !NOT_IN_CLI.contains(option);
    let options: Vec<_> = OPTIONS.into_iter().filter(has).collect();
    let mut cases = Vec::new();
    for (at, &one) in options.iter().enumerate() {
        for &other in &options[at + 1..] {
            let row = CONFLICTS.iter().find(|row| (row.0, row.1) == (one, other));
            cases.push(([one, other], row.is_some_and(|row| row.2.contains(&interface))));
        }
    }
    cases.retain(|(pair, _)| *pair != ["permits=2", "permits=1"]);
    let listed = CONFLICTS.iter().filter(|row| row.2.contains(&interface)).count();
    assert_eq!(
        cases.iter().filter(|case| case.1).count(),
        listed,
        "a row is misspelled, or in the wrong order"
    );
    cases
}
