#!/usr/bin/env bash
# Follows the README in an existing project with an old lock file: runs its install commands and the manual's remedy for that
# lock file, then starts its program and sends its `curl` calls. Then it locks an ordinary handler with `respond`.
#
# distlock always comes from a git snapshot of the working tree, because the registry does not have these sources yet.
# Git is also the harder case: Cargo upgrades a project's locked crates for a path dependency, but not for a git one.
set -euo pipefail
cd "$(dirname "$0")/../.."
repository=$PWD
scratch=$repository/target/install
snapshot=$scratch/distlock-install-check
old_tokio=1.47.1
old_redis=1.0.1
old_hyper=1.7.0

fail() {
    echo "install.sh: $1" >&2
    exit 1
}

# first_block LANGUAGE
# Prints the first code block in that language from the standard input.
first_block() {
    awk -v fence='```'"$1" '$0 == fence && !done { inside = 1; next } inside && /^```/ { inside = 0; done = 1 } inside'
}

# Prints the commands from the standard input, with the snapshot in place of the repository's URL.
with_snapshot() {
    local commands url
    commands=$(cat)
    url=$(sed -n 's/^repository = "\(.*\)"$/\1/p' "$repository/Cargo.toml")
    echo "${commands//"$url"/file://$snapshot}"
}

clean_up() {
    jobs -p | xargs -r kill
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
redis = "1"
tokio = { version = "1", features = ["full"] }
MANIFEST
first_block rust,no_run <"$repository/README.md" >src/main.rs
cargo generate-lockfile --quiet
# Newer versions of these two crates require a newer tokio.
cargo update hyper-util --precise 0.1.16
cargo update hyper --precise "$old_hyper"
cargo update redis --precise "$old_redis"
cargo update tokio --precise "$old_tokio"

# Prints the name and version of each crate in the lock file.
locked_crates() {
    awk -F '"' '/^name = / { name = $2 } /^version = "/ { print name, $2 }' Cargo.lock | sort
}
locked_crates >"$scratch/crates-before"

commands=$(sed -n '/^## Install/,$p' "$repository/README.md" | first_block sh | with_snapshot |
    sed "/^cargo add distlock/{ / --git /!s|\$| --git file://$snapshot|; }")
if bash -euxc "$commands" 2>"$scratch/errors" && cargo fetch 2>>"$scratch/errors"; then
    fail "Cargo accepted tokio $old_tokio, so the manual's remedy was not tested"
fi
cat "$scratch/errors"
# The manual quotes this message, and names the remedy.
grep -qF 'failed to select a version' "$repository/docs/installing.md"
grep -qF 'cargo update tokio redis' "$repository/docs/installing.md"
# A failed update writes nothing, so each crate that Cargo names is added to the same command.
too_old=()
while true; do
    # shellcheck disable=SC2016
    crate=$(sed -n 's/^error: failed to select a version for `\([^`]*\)`.*/\1/p' "$scratch/errors")
    [[ $crate && " ${too_old[*]-} " != *" $crate "* ]] || fail "the manual's remedy does not end: $(cat "$scratch/errors")"
    too_old+=("$crate")
    ! cargo update "${too_old[@]}" 2>"$scratch/errors" || break
done
[ ${#too_old[@]} -ge 2 ] || fail "only ${too_old[*]} was too old, so the remedy for two crates was not tested"
cargo build --target-dir "$scratch/build"

# A crate was upgraded if one of its versions is gone, and another is new. Only the two old crates may have been, and
# the dependencies that their new versions require.
locked_crates >"$scratch/crates-after"
names_only_in() { comm "$1" "$scratch/crates-before" "$scratch/crates-after" | cut -d ' ' -f 1 | sort -u; }
if comm -12 <(names_only_in -23) <(names_only_in -13) | grep -vxE 'redis|num-bigint|tokio|tokio-macros'; then
    fail "the README's commands changed these crates of the project"
fi

# start_service PORT
start_service() {
    PORT=$1 "$scratch/build/debug/service" &
    curl --silent --retry 20 --retry-connrefused --retry-delay 1 "localhost:$1"
}

port=$((20000 + $$ % 10000))
DISTLOCK_URL=file:locks start_service "$port"
calls=$(sed -n '/^## A complete program/,$p' "$repository/README.md" | first_block sh)
diff <(first_block text <"$repository/README.md") <(bash -c "${calls//3000/$port}" | tr -d '\r')

# A handler that cannot return a `LockError` gets the README's attribute with `respond`. Two instances share one Redis.
redis-server --bind 127.0.0.1 --port $((port + 1)) --save '' >/dev/null &
attribute=$(grep -o '#\[distributed_lock([^`]*respond)\]' "$repository/README.md")
first_block rust,no_run <"$repository/README.md" |
    sed -e "s/^#\[distributed_lock.*/$attribute/" -e 's/{LockError, /{/' \
        -e 's/Result<String, LockError>/Result<impl axum::response::IntoResponse, axum::http::StatusCode>/' >src/main.rs
cargo build --target-dir "$scratch/build"
for instance in $((port + 2)) $((port + 3)); do
    DISTLOCK_URL=redis://127.0.0.1:$((port + 1))/ start_service "$instance"
    calls=${calls/localhost:3000/localhost:$instance}
done
diff <(first_block text <"$repository/README.md") <(bash -c "$calls" | tr -d '\r')

# Without the framework's feature, `respond` gets one error. No test in the workspace can be built without it.
sed -i.bak '/^distlock/s/"axum"//' Cargo.toml
! cargo build --target-dir "$scratch/build" 2>"$scratch/errors" || fail "respond compiled without the axum feature"
grep -F 'cargo add distlock --features axum' "$scratch/errors"
grep -F 'due to 1 previous error' "$scratch/errors"

# The manual enables features without repeating the URL, so Cargo has to keep the source that the README gave it.
commands=$(grep -h '^cargo add .*distlock' "$repository"/docs/*.md | with_snapshot)
# The layers need a newer hyper, which takes the same remedy.
! bash -euxc "$commands" 2>"$scratch/errors" || fail "Cargo accepted hyper $old_hyper for the layers"
# shellcheck disable=SC2016
grep -F 'failed to select a version for `hyper`' "$scratch/errors" || fail "$(cat "$scratch/errors")"
cargo update hyper
bash -euxc "$commands"
