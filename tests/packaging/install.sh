#!/usr/bin/env bash
# Follows the README in an existing project with an old lock file: runs its install commands, and then its first example.
#
# The commands use a git URL, because Cargo upgrades a project's locked crates for a path dependency, but not for a git one.
set -euo pipefail
cd "$(dirname "$0")/../.."
repository=$PWD
scratch=$repository/target/install
snapshot=$scratch/distlock-install-check
old_tokio=1.47.1

# first_block LANGUAGE
# Prints the first code block in that language from the standard input.
first_block() {
    awk -v fence='```'"$1" '$0 == fence && !done { inside = 1; next } inside && /^```/ { inside = 0; done = 1 } inside'
}

# Cargo would otherwise keep one checkout for each run.
trap 'rm -rf "${CARGO_HOME:-$HOME/.cargo}"/git/{db,checkouts}/distlock-install-check-*' EXIT
rm -rf "$snapshot" "$scratch/service"
mkdir -p "$snapshot" "$scratch/service/src"

# A repository with the working tree as its only commit, so that uncommitted changes are checked too.
git ls-files -z --cached --others --exclude-standard |
    while IFS= read -r -d '' file; do [ ! -e "$file" ] || printf '%s\0' "$file"; done |
    tar -c --null -T - | tar -x -C "$snapshot"
git -C "$snapshot" init --quiet
git -C "$snapshot" add --all
git -C "$snapshot" -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit --quiet --message snapshot

cd "$scratch/service"
cat >Cargo.toml <<MANIFEST
[workspace]

[package]
name = "service"
edition = "2024"

[profile.dev]
debug = false

[dependencies]
tokio = { version = "1", features = ["full"] }
MANIFEST
first_block rust <"$repository/README.md" >src/main.rs
cargo generate-lockfile --quiet
cargo update tokio --precise "$old_tokio"

commands=$(sed -n '/^## Install/,$p' "$repository/README.md" | first_block sh)
bash -euxc "${commands//"<the repository's URL>"/file://$snapshot}"
cargo run --target-dir "$scratch/build"

# The manual enables features without repeating the URL, so Cargo has to keep the source that the README gave it.
commands=$(grep -h '^cargo add .*distlock' "$repository"/docs/*.md)
bash -euxc "$commands"
