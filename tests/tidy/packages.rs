//! The published packages are complete and small.

use std::{collections::BTreeSet, path::Path, process::Command};

use crate::{none, root, text};

/// The published packages, each with the first file of its code.
const PUBLISHED: [(&str, &str); 5] = [
    ("distlock", "src/lib.rs"),
    ("distlock-cli", "src/main.rs"),
    ("distlock-core", "src/lib.rs"),
    ("distlock-macros", "src/lib.rs"),
    ("distlock-store-tests", "src/lib.rs"),
];

/// The most crates that a program compiles for distlock with its default features.
const CRATES: usize = 78;

/// The most crates that the README's demo may compile. They take about a minute on two cores.
const QUICKSTART_CRATES: usize = 90;

fn cargo(arguments: &[&str]) -> String {
    let output =
        Command::new(env!("CARGO")).args(arguments).current_dir(root()).output().expect("cargo runs");
    assert!(output.status.success(), "cargo {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("cargo answers in UTF-8").replace('\\', "/")
}

#[test]
fn every_published_package_has_its_files_and_no_more() {
    for (name, code) in PUBLISHED {
        let listed = cargo(&["package", "--list", "--allow-dirty", "-p", name]);
        let files: BTreeSet<_> = listed.lines().collect();
        let needed = ["LICENSE-APACHE", "LICENSE-MIT", "README.md", code];
        none(needed.iter().filter(|file| !files.contains(*file)).map(|file| format!("{name} lacks {file}")));
        let others = [
            ".cargo_vcs_info.json",
            "Cargo.lock",
            "Cargo.toml",
            "Cargo.toml.orig",
            "CHANGELOG.md",
            "DESIGN.md",
            "SECURITY.md",
            "attribute.md",
        ];
        let is_expected = |file: &&&str| {
            let mut folders = ["src/", "docs/", "examples/", "images/"].iter();
            needed.contains(*file) || others.contains(*file) || folders.any(|folder| file.starts_with(folder))
        };
        let more = files.iter().filter(|file| !is_expected(file));
        none(more.map(|file| format!("{name} publishes {file}; leave it out by `include`")));
    }
}

/// Links that leave a package are not checked here: crates.io resolves them against `repository`.
#[test]
fn every_package_has_the_images_of_its_readme() {
    for (name, _) in PUBLISHED {
        let folder = if name == "distlock" { "." } else { name };
        let readme = text(&format!("{folder}/README.md"));
        let targets = readme.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        let images =
            targets.filter(|target| Path::new(target).extension().is_some_and(|ending| ending == "png"));
        let listed = cargo(&["package", "--list", "--allow-dirty", "-p", name]);
        let missing = images.filter(|image| !listed.lines().any(|file| file == *image));
        none(missing.map(|image| format!("{name} lacks {image}; add it to `include`")));
    }
}

/// The crates use each other's hidden items, and a published manifest cannot be corrected.
#[test]
fn the_published_crates_require_the_exact_version_of_each_other() {
    let manifest = text("Cargo.toml");
    let version =
        manifest.lines().find(|line| line.starts_with("version = ")).expect("the workspace's version");
    let exact = version.replacen('"', "\"=", 1);
    let own = manifest.lines().filter(|line| line.starts_with("distlock") && line.contains("version = "));
    none(
        own.filter(|line| !line.contains(&exact)).map(|line| format!("Cargo.toml: write {exact} in {line}")),
    );
}

/// Returns the name and version of each crate that is compiled for `package` with these feature flags.
fn compiled_crates(package: &str, features: &[&str]) -> BTreeSet<String> {
    // The same on every system, whose standard library need not be there.
    let system = ["--target", "x86_64-unknown-linux-gnu"];
    let tree =
        ["tree", "--locked", "-p", package, "-e", "normal,build", "--prefix", "none", "--format", "{p}"];
    let tree = cargo(&[&tree[..], &system, features].concat());
    tree.lines().filter_map(|line| line.split(" (").next()).map(str::to_owned).collect()
}

/// Returns the database drivers that a program compiles with these feature flags.
fn compiled_drivers(features: &[&str]) -> Vec<&'static str> {
    let crates = compiled_crates("distlock", features);
    let is_compiled = |driver: &&str| crates.iter().any(|line| line.split(' ').next() == Some(*driver));
    ["redis", "tokio-postgres"].into_iter().filter(is_compiled).collect()
}

#[test]
fn the_postgres_feature_alone_does_not_depend_on_redis_rs() {
    assert_eq!(compiled_drivers(&["--no-default-features", "--features", "postgres"]), ["tokio-postgres"]);
}

#[test]
fn the_default_features_do_not_depend_on_tokio_postgres() {
    assert_eq!(compiled_drivers(&[]), ["redis"]);
}

#[test]
fn only_the_cron_feature_depends_on_croner_and_jiff() {
    let has_either = |features| {
        compiled_crates("distlock", features)
            .iter()
            .any(|name| name.starts_with("croner") || name.starts_with("jiff"))
    };
    assert!(has_either(&["--features", "cron"]) && !has_either(&[]));
}

/// Only `prefork` turns this feature on, to test that distlock is safe with it.
#[test]
fn no_other_package_turns_on_the_fast_rng_of_uuid() {
    let others = ["tree", "--locked", "--workspace", "--exclude", "prefork", "--all-features"];
    let features = cargo(&[&others[..], &["--invert", "uuid", "--depth", "0", "--format", "{f}"]].concat());
    assert!(features.contains("v4") && !features.contains("fast-rng"), "{features}");
}

#[test]
fn a_program_compiles_few_crates_for_distlock() {
    let crates = compiled_crates("distlock", &[]);
    assert!(
        crates.len() <= CRATES,
        "{} crates, and {CRATES} before; is the new one worth its compile time?\n{crates:#?}",
        crates.len()
    );
}

#[test]
fn the_quickstart_of_the_readme_compiles_few_crates() {
    assert!(text("README.md").contains("\ncargo run -p quickstart "), "the README has another command");
    let crates = compiled_crates("quickstart", &[]);
    assert!(crates.len() <= QUICKSTART_CRATES, "{} crates:\n{crates:#?}", crates.len());
}
