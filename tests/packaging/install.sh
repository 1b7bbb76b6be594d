#!/usr/bin/env bash
# Follows the README in an existing project with an old lock file: runs its install commands and the remedy for that
# lock file, then starts its program and sends its `curl` calls.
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

program=
clean_up() {
    [ -z "$program" ] || kill "$program"
    # Cargo would otherwise keep one checkout for each run.
    rm -rf "${CARGO_HOME:-$HOME/.cargo}"/git/{db,checkouts}/distlock-install-check-*
}
trap clean_up EXIT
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
axum = "0.8"
tokio = { version = "1", features = ["full"] }
MANIFEST
first_block rust,no_run <"$repository/README.md" >src/main.rs
cargo generate-lockfile --quiet
# Newer versions of these two crates require a newer tokio.
cargo update hyper-util --precise 0.1.16
cargo update hyper --precise 1.7.0
cargo update tokio --precise "$old_tokio"

# Prints the name and version of each crate in the lock file.
locked_crates() {
    awk -F '"' '/^name = / { name = $2 } /^version = "/ { print name, $2 }' Cargo.lock | sort
}
locked_crates >"$scratch/crates-before"

commands=$(sed -n '/^## Install/,$p' "$repository/README.md" | first_block sh)
if bash -euxc "${commands//"<the repository's URL>"/file://$snapshot}" 2>"$scratch/errors" && cargo fetch 2>>"$scratch/errors"; then
    echo "install.sh: Cargo accepted tokio $old_tokio, so the README's remedy was not tested" >&2
    exit 1
fi
cat "$scratch/errors"
# The README quotes this message, and names the remedy.
# shellcheck disable=SC2016
message='failed to select a version for `tokio`' remedy='cargo update tokio'
grep -qF "$message" "$scratch/errors"
grep -qF "$message" "$repository/README.md"
grep -qF "$remedy" "$repository/README.md"
$remedy
cargo build --target-dir "$scratch/build"

# A crate was upgraded if one of its versions is gone, and another is new. Only tokio's own crates may have been.
locked_crates >"$scratch/crates-after"
names_only_in() { comm "$1" "$scratch/crates-before" "$scratch/crates-after" | cut -d ' ' -f 1 | sort -u; }
if comm -12 <(names_only_in -23) <(names_only_in -13) | grep -vx 'tokio\(-macros\)\?'; then
    echo "install.sh: the README's commands changed these crates of the project" >&2
    exit 1
fi

port=$((20000 + $$ % 10000))
PORT=$port "$scratch/build/debug/service" &
program=$!
curl --silent --retry 20 --retry-connrefused --retry-delay 1 "localhost:$port"
calls=$(first_block sh <"$repository/README.md")
diff <(first_block text <"$repository/README.md") <(bash -c "${calls//3000/$port}" | tr -d '\r')

# The manual enables features without repeating the URL, so Cargo has to keep the source that the README gave it.
commands=$(grep -h '^cargo add .*distlock' "$repository"/docs/*.md)
bash -euxc "$commands"
