#!/usr/bin/env bash
# Builds the libraries with the oldest version of each dependency that their manifests accept.
#
# Cargo's `-Z direct-minimal-versions` needs a nightly compiler, and also resolves the dev-dependencies, which raise
# several versions. So this script pins the versions in a copy of the manifests, and builds a program against that copy.
set -euo pipefail
cd "$(dirname "$0")/../.."
repository=$PWD
scratch=$repository/target/minimums

# Turns the requirements "1", "1.2", "1.2.3" and ">=1.2, <2" into "=1.0.0", "=1.2.0", "=1.2.3" and "=1.2.0".
pin_to_minimums() {
    sed -E '/^(version|rust-version|edition|resolver) = /! {
        s/">=([0-9.]+), <[0-9.]+"/"\1"/
        s/"([0-9]+)"/"\1.0"/
        s/"([0-9]+\.[0-9]+)"/"\1.0"/
        s/"([0-9]+\.[0-9]+\.[0-9]+)"/"=\1"/
    }' "$1"
}

rm -rf "$scratch/distlock" "$scratch/program"
for crate in . distlock-core distlock-macros distlock-store-tests; do
    mkdir -p "$scratch/distlock/$crate"
    pin_to_minimums "$crate/Cargo.toml" >"$scratch/distlock/$crate/Cargo.toml"
    # The sources include pages as documentation.
    for file in "$crate"/{src,examples,docs,*.md}; do
        [ ! -e "$file" ] || ln -s "$repository/$file" "$scratch/distlock/$file"
    done
done

# sqlx needs newer versions of serde, thiserror and others than distlock does, so it would hide their minimums. jiff
# needs a newer serde and quote, so `cron` is built separately, and without the macro crate.
features=$(sed -nE '/^\[features\]$/,/^\[/ s/^([a-z-]+) = .*/"\1",/p' Cargo.toml | grep -vE '"(sqlx|cron)"')
mkdir "$scratch/program"
cat >"$scratch/program/Cargo.toml" <<MANIFEST
[workspace]

[package]
name = "minimums"
edition = "2024"

[[bin]]
name = "quickstart"
path = "../distlock/examples/quickstart.rs"

[[bin]]
name = "nested_json"
path = "$repository/tests/packaging/nested_json.rs"

[dependencies]
# The actix-server that accepts our oldest tokio needs actix-rt's default features, but does not enable them.
actix-rt = "2"
distlock = { path = "../distlock", features = [$features] }
distlock-store-tests = { path = "../distlock/distlock-store-tests" }
serde_json = { version = "1", features = ["raw_value"] }
tokio = { version = "1", features = ["rt-multi-thread"] }

[profile.dev]
debug = false
MANIFEST
# Indirect dependencies keep the workspace's versions where they can, so that a new release does not fail this check.
cp Cargo.lock "$scratch/program"

cd "$scratch/program"
cargo tree --package distlock-core --package distlock-macros --depth 1
for program in quickstart nested_json; do
    cargo run --target-dir "$scratch/build" --bin $program
done

mkdir "$scratch/program/cron"
cd "$scratch/program/cron"
cat >Cargo.toml <<MANIFEST
[workspace]

[package]
name = "cron-minimums"
edition = "2024"

[[bin]]
name = "nightly_job"
path = "../../distlock/examples/nightly_job.rs"

[dependencies]
distlock = { package = "distlock-core", path = "../../distlock/distlock-core", features = ["cron"] }
jiff = { version = "1", default-features = false }
tokio = { version = "1", features = ["rt-multi-thread", "signal"] }
tracing-subscriber = { version = "0.3", default-features = false, features = ["fmt"] }

[profile.dev]
debug = false
MANIFEST
cp "$repository/Cargo.lock" .
cargo tree --package distlock-core --depth 1
cargo build --target-dir "$scratch/build"
