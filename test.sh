#!/usr/bin/env bash
# Runs the tests, and installs what they need where it is missing. In a terminal, it asks first.
#
#   ./test.sh                    the tests of the library
#   ./test.sh all [ARGUMENTS..]  also those of the CLI and the example crates, as .ci/run does
#   ./test.sh quick              what needs no server and no browser
#   ./test.sh ui [--pictures]    the page of `distlock ui` in a browser, and the pictures of the command's README
#   ./test.sh minimums           builds the libraries with the oldest version of each dependency
#   ./test.sh dependencies       checks the licences, sources and duplicates of dependencies against deny.toml
#   ./test.sh long [NAME..]      what runs for minutes: it lists its parts, and runs all or some
#   ./test.sh versions [NAME..]  the tests with a server, on each version of Redis, Valkey and PostgreSQL, or on some
#
# Everything else is an argument of `cargo test`, as in `./test.sh --test locking lease::renewal`.
set -euo pipefail
cd "$(dirname "$0")"

# Cargo derives the features of dependencies from the selected packages, so each selection is a separate build.
# To limit that, there are only two: `all`, `ui` and `long` use the whole workspace, and the others the default.
whole_workspace=(--workspace --all-features)
# The default leaves out the CLI and the example crates, which have heavy dependencies, and `upgrade`, whose tests
# only run in `long`.
packages=("${whole_workspace[@]}")
for package in distlock-cli exactly_once fenced_writes monitored_orders tonic_orders upgrade; do
    packages+=(--exclude "$package")
done
# Tests wait more than they compute.
side_by_side=12
versions=(redis-server=6.2.6 redis-server=7.2.11 redis-server=7.4.7 redis-server=8.8.0 valkey-server=9.0.3 valkey-server=9.1.0)
# The oldest supported version, and the newest.
versions+=(postgresql=13.23 postgresql=18.6)

# Runs a command, and prints how long it took.
step() {
    local TIMEFORMAT='== %0R s, and %0U + %0S s of CPU time'
    printf '\n== %s\n' "$*"
    time "$@"
}

# may_install WHAT
# Asks for permission if there is a terminal. Without one, as in CI, nobody could answer.
may_install() {
    [ -t 0 ] || return 0
    local answer
    read -r -p "test.sh: install $1? [y/N] " answer || return
    [[ $answer = [yY]* ]]
}

as_root() {
    if [ "$(id -u)" != 0 ] && command -v sudo >/dev/null; then
        sudo "$@"
    else
        "$@"
    fi
}

# Debian keeps the programs of PostgreSQL and PgBouncer out of PATH. The tests look in the same places.
is_installed() {
    command -v "$1" >/dev/null || [ -x "/usr/sbin/$1" ] || compgen -G "/usr/lib/postgresql/*/bin/$1" >/dev/null
}

apt_is_updated=
apt_install() {
    [ -n "$apt_is_updated" ] || as_root apt-get update -q
    apt_is_updated=yes
    # The tests start their own servers, so keep the PostgreSQL package from creating and starting a system cluster.
    local setting=/etc/postgresql-common/createcluster.d/distlock-tests.conf status=0
    if [ "$1" = postgresql ]; then
        as_root mkdir -p "${setting%/*}"
        echo 'create_main_cluster = false' | as_root tee "$setting" >/dev/null
    fi
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "$@" || status=$?
    [ "$1" != postgresql ] || as_root rm "$setting"
    return $status
}

# install PROGRAM HINT APT_PACKAGES DNF_PACKAGES BREW_PACKAGES
install() {
    ! is_installed "$1" || return 0
    # The packages are words.
    # shellcheck disable=SC2086
    if command -v apt-get >/dev/null; then
        ! may_install "$3 with apt-get, as root" || apt_install $3
    elif command -v dnf >/dev/null; then
        ! may_install "$4 with dnf, as root" || as_root dnf install -y $4
    elif command -v brew >/dev/null; then
        ! may_install "$5 with brew" || brew install $5
    fi
    is_installed "$1" || {
        echo "test.sh: the tests need the program $1: install $2, then run ./test.sh again" >&2
        exit 1
    }
}

install_redis() {
    # Newer Fedoras have Valkey under Redis's name.
    install redis-server "Redis 6.2 or later" redis-server /usr/bin/redis-server redis
}

install_servers() {
    install_redis
    if [ -z "${DISTLOCK_TEST_POSTGRES-}" ]; then
        # Homebrew does not link PostgreSQL into PATH.
        ! command -v brew >/dev/null || PATH=$PATH:$(brew --prefix)/opt/postgresql@17/bin
        install initdb "PostgreSQL 13 or later" postgresql postgresql-server postgresql@17
    fi
    install pgbouncer PgBouncer pgbouncer pgbouncer pgbouncer
    # The tests find a server's processes with `pgrep` and `ps`.
    install pgrep procps procps procps-ng proctools
    # The file store's tests watch its system calls, and make them fail.
    [ "$(uname)" != Linux ] || install strace strace strace strace strace
    # They also mount a directory through FUSE.
    [ "$(uname)" != Linux ] || install bindfs bindfs bindfs bindfs bindfs
}

# run CARGO_ARGUMENTS.. [-- FILTERS..]
# Builds the selected tests, and runs them side by side.
run() {
    if cargo nextest --version >/dev/null 2>&1; then
        cargo nextest run "${packages[@]}" --no-fail-fast --test-threads "$side_by_side" --status-level slow "$@"
        return
    fi
    local targets=()
    while [ $# -gt 0 ] && [ "$1" != -- ]; do
        targets+=("$1")
        shift
    done
    [ $# = 0 ] || shift
    # As with nextest, each test gets its own process. A process has one thread for renewals, and a test with thousands of
    # leases would delay the renewals of the other tests.
    local -x LD_LIBRARY_PATH
    LD_LIBRARY_PATH=$(rustc --print target-libdir)
    cargo test "${packages[@]}" --no-run --message-format json-render-diagnostics ${targets[@]+"${targets[@]}"} |
        list_tests "$@" |
        xargs -0 -r -n 3 -P "$side_by_side" bash -c '
            cd "$1"
            if ! output=$("$2" --exact "$3" 2>&1); then
                printf "%s\n" "FAILED: $3" "$output"
                exit 1
            fi
            [[ $output = *" 1 ignored;"* ]] || echo "passed: $3"' run
}

# list_tests FILTERS..
# Reads cargo's JSON messages. Prints the package directory, the binary and the name of each test, separated by NULs.
list_tests() {
    local directory binary name
    sed -nE 's/.*"manifest_path":"([^"]+)\/Cargo.toml".*"test":true},"features".*"executable":"([^"]+)".*/\1|\2/p' |
        while IFS='|' read -r directory binary; do
            "$binary" --list --format terse "$@" | while read -r name; do
                printf '%s\0' "$directory" "$binary" "${name%: test}"
            done || exit
        done
}

quick() {
    step run --lib --test ui --test stores --test calls --test tidy
    step run --test api -- testing::
}

# Runs all tests of the selected packages, or passes the arguments to `cargo test`.
suite() {
    install_servers
    if [ $# -gt 0 ]; then
        cargo test "${packages[@]}" "$@"
        return
    fi
    # Incremental state makes a first build slower and much larger. It pays off for single tests, which keep it.
    export CARGO_INCREMENTAL=${CARGO_INCREMENTAL-0}
    step cargo test "${packages[@]}" --no-run
    # The doctests run even if a test has failed, so that one run reports every failure.
    local failed=()
    step run || failed+=(tests)
    if [ "$(id -u)" = 0 ]; then
        step cargo test "${packages[@]}" --test locking file::as_root -- --ignored || failed+=(file::as_root)
    else
        echo "SKIPPED: the tests in tests/locking/file/as_root.rs need root"
    fi
    step cargo test "${packages[@]}" --doc --no-fail-fast || failed+=(doctests)
    [ ${#failed[@]} = 0 ] || {
        echo "test.sh: these steps failed: ${failed[*]}" >&2
        exit 1
    }
}

ui() {
    install_redis
    install chromedriver "Chromium" "chromium chromium-driver fonts-dejavu-core" "chromium chromedriver" "chromium chromedriver"
    if [ "${1-}" = --pictures ]; then
        shift
        export DISTLOCK_PICTURES="$PWD/distlock-cli/images"
    fi
    # A browser takes much of the machine, so few run side by side.
    step cargo test "${packages[@]}" --test page "$@" -- --test-threads 2
}

# Prints the directory for a version of a server or a tool.
prefix_of() {
    if [[ $1 = postgresql* ]] && [ "$(id -u)" = 0 ]; then
        # PostgreSQL refuses to run as root. The tests start it as `nobody`, who may be unable to enter the checkout.
        echo "/var/cache/distlock-tests/$1"
    else
        echo "$PWD/target/versions/$1"
    fi
}

# install_version NAME PROGRAM
# Installs a conda-forge package, such as `rust=1.89`, into its own directory.
install_version() {
    local prefix
    prefix=$(prefix_of "$1")
    [ ! -x "$prefix/bin/$2" ] || return 0
    command -v micromamba >/dev/null || {
        echo "test.sh: $1 is installed from conda-forge: install micromamba first" >&2
        exit 1
    }
    may_install "$1 from conda-forge into $prefix" || {
        echo "test.sh: this check needs $1" >&2
        exit 1
    }
    (umask 022; micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$1")
}

# cargo_deny ARGUMENTS..
cargo_deny() {
    local program=cargo-deny package=cargo-deny=0.19
    if ! command -v "$program" >/dev/null; then
        # `cargo install` would compile for minutes.
        install_version "$package" "$program"
        program=$(prefix_of "$package")/bin/$program
    fi
    "$program" --locked "$@"
}

# with_rust VERSION CARGO_ARGUMENTS..
# Runs the Cargo and the compiler of that version, with a separate build directory.
with_rust() {
    local package=rust=$1 programs
    install_version "$package" cargo
    programs=$(prefix_of "$package")/bin
    "$programs/rustc" --version
    RUSTC=$programs/rustc CARGO_TARGET_DIR=target/rust-$1 "$programs/cargo" "${@:2}"
}

on_versions() {
    [ $# -gt 0 ] || set -- "${versions[@]}"
    local name programs failed=()
    install_servers
    for name; do
        programs=$(prefix_of "$name")/bin
        if [[ $name = postgresql* ]]; then
            install_version "$name" initdb
            DISTLOCK_TEST_POSTGRES=$programs \
                step run --test locking --test servers -- postgres:: postgres_connecting:: postgres_soak:: every_store:: read_write:: ||
                failed+=("$name")
        else
            install_version "$name" "${name%%=*}"
            DISTLOCK_TEST_SERVER=$programs/${name%%=*} \
                step run --test locking --test servers -- store_contract:: waiting:: lease:: connecting:: cluster:: sentinel:: read_write:: \
                --skip postgres ||
                failed+=("$name")
        fi
    done
    [ ${#failed[@]} = 0 ] || {
        echo "test.sh: tests failed on ${failed[*]}" >&2
        exit 1
    }
}

# build_old COMMIT CARGO_ARGUMENTS..
# Builds today's programs of tests/crates/upgrade with the distlock of that commit, into target/upgrade/COMMIT/bin.
# If that commit has the PostgreSQL store or the file store, today's worker of that store's soak is built too.
build_old() {
    local commit=$1 crate=tests/crates/upgrade is_current=yes entry soak store package worker
    local tree=target/upgrade/$commit build=target/upgrade/build
    # Each soak's folder and store, and the names of the package and the test in its old-worker.toml.
    local soaks=("tests/servers/postgres_soak postgres old-worker soak_worker" "tests/locking/file/soak file old-file-worker file_worker")
    shift
    [ -d "$tree/bin" ] && diff -rq --exclude tests --exclude README.md "$crate" "$tree/$crate" >/dev/null || is_current=
    for entry in "${soaks[@]}"; do
        read -r soak store package worker <<<"$entry"
        [ ! -d "$tree/tests/crates/$package" ] || cmp -s "$soak/worker.rs" "$tree/tests/crates/$package/worker.rs" || is_current=
    done
    [ -z "$is_current" ] || return 0
    rm -rf "$tree"
    mkdir -p "$tree"
    # The commits share a build directory, so that dependencies are compiled once. Cargo tells their sources apart only by
    # modification time, so `-m` is needed: without it, cargo would reuse the other commit's distlock.
    git archive "$commit" | tar -xm -C "$tree"
    rm -rf "${tree:?}/$crate"
    cp -R "$crate" "$tree/$crate"
    for entry in "${soaks[@]}"; do
        read -r soak store package worker <<<"$entry"
        [ -d "$tree/distlock-core/src/store/$store" ] || continue
        mkdir "$tree/tests/crates/$package"
        cp "$soak/old-worker.toml" "$tree/tests/crates/$package/Cargo.toml"
        cp "$soak/worker.rs" "$tree/tests/crates/$package"
        set -- "$@" -p "$package" --test "$worker"
    done
    cargo build -p upgrade --manifest-path "$tree/Cargo.toml" --target-dir "$build" "$@"
    mkdir "$tree/bin"
    find "$build/debug" -maxdepth 1 -type f -perm -u+x -exec mv {} "$tree/bin" \;
    for entry in "${soaks[@]}"; do
        worker=${entry##* }
        find "$build/debug/deps" -name "$worker-*" -type f -perm -u+x -exec mv {} "$tree/bin/$worker" \;
    done
}

# build_with_postgres COMMIT
# For 265176f0 and later commits, which have PostgreSQL and readers.
build_with_postgres() {
    build_old "$1" --bins --features upgrade/postgres,upgrade/readers,distlock/postgres,distlock/replay
}

# The parts of `long`.
long_soaks() { cargo test "${packages[@]}" --test faults -- --ignored; }
# The manual's code for sqlx, tokio-postgres, diesel-async and error-stack.
long_drivers() { cargo test --manifest-path tests/drivers/Cargo.toml --target-dir target/drivers; }
# The lock soak, with workers of 265176f0 among the new ones, directly and through PgBouncer.
long_postgres() {
    build_with_postgres 265176f0
    DISTLOCK_SOAK_OLD_WORKER=$PWD/target/upgrade/265176f0/bin/soak_worker \
        cargo test "${packages[@]}" --test servers long_soak -- --ignored --show-output
}
# The `exactly_once` example through failovers and crashes: with and without `IdempotencyLayer` and PgBouncer.
long_payments() { cargo test "${packages[@]}" --test payments_soak -- --ignored --show-output; }
long_import() { cargo test "${packages[@]}" --test servers an_import_of_20_000 -- --ignored; }
long_semaphores() { cargo test "${packages[@]}" --test locking the_largest_semaphore -- --ignored; }
# Processes that share a `file://` directory are killed and stopped, with workers of c6f732a7 among the new ones.
long_file() {
    build_with_postgres c6f732a7
    DISTLOCK_SOAK_OLD_WORKER=$PWD/target/upgrade/c6f732a7/bin/file_worker \
        cargo test "${packages[@]}" --test locking file::soak::long_soak -- --ignored --show-output
}
# What the workflow runs on each operating system. Unlike in `all`, no other package adds features to the dependencies.
long_portable() {
    cargo test --locked -p portable
    cargo run --locked -p quickstart
    cargo build --locked -p distlock -p distlock-cli --all-features
}
long_windows() { tests/portable/wine.sh; }
long_targets() { tests/portable/check-targets.sh; }
long_idle() { cargo test "${packages[@]}" --test servers an_idle_connection -- --ignored; }
long_schedules() {
    cargo run --release -p faults -- simulate --seeds 2000
    cargo run --release -p faults -- simulate --seeds 2000 --mixed
    cargo run --release -p faults -- simulate --seeds 2000 --permits 2
    cargo run --release -p faults -- simulate --seeds 500 --permits 6
    cargo run --release -p faults -- simulate --seeds 700 --permits 66
    cargo run --release -p faults -- simulate --seeds 300 --permits 69
    cargo run --release -p faults -- simulate --seeds 2000 --replay
    cargo run --release -p faults -- simulate --seeds 2000 --shared
    cargo run --release -p faults -- simulate --seeds 2000 --unfair
}
# A debug build, because it checks for integer overflows.
long_threads() {
    cargo test "${packages[@]}" --test faults --no-run
    "${CARGO_TARGET_DIR:-target}/debug/faults" threads memory --seeds 100000
    "${CARGO_TARGET_DIR:-target}/debug/faults" threads redis --seeds 10000
}
long_quorum() { cargo run --release -p faults -- quorum --seeds 1000; }
long_model() { cargo run --release -p protocol-model; }
long_command() { cargo test "${packages[@]}" --test command nemesis -- --ignored; }
# This version and each earlier one lock the same keys, as they do during a deployment.
long_upgrade() {
    local old=$PWD/target/upgrade status=0 commit store
    build_old 389a81c --bin upgrade
    build_old a6d71e3 --bins --features distlock/replay
    build_with_postgres 265176f0
    build_with_postgres c6f732a7
    build_with_postgres a44b3ae0
    # alongside COMMIT STORE TEST [ARGUMENTS..]
    alongside() {
        echo "alongside $1 on $2"
        DISTLOCK_RELEASED=$1 DISTLOCK_RELEASED_PROGRAMS=$old/$1/bin DISTLOCK_UPGRADE_STORE=$2 \
            cargo test "${packages[@]}" --test "$3" -- --ignored "${@:4}" || status=1
    }
    alongside 389a81c redis beside_released --nocapture --skip semaphore
    alongside a6d71e3 redis beside_released --nocapture
    alongside a6d71e3 redis shared_formats any_store:: redis::
    for commit in 265176f0 c6f732a7 a44b3ae0; do
        for store in redis postgres; do
            alongside "$commit" "$store" beside_released --nocapture
            alongside "$commit" "$store" shared_formats any_store:: "$store::" old_readers::
        done
    done
    for commit in c6f732a7 a44b3ae0; do
        alongside "$commit" file beside_released --nocapture
    done
    alongside c6f732a7 file shared_formats any_store:: file:: old_readers::
    alongside a44b3ae0 file shared_formats any_store:: file_takeover:: old_readers::
    alongside a44b3ae0 postgres shared_formats version_3::
    return $status
}
# The messages to mistakes under the attribute, from the newest compiler that can be had.
long_compiler() {
    command -v micromamba >/dev/null || { echo "test.sh: install micromamba first" >&2; exit 1; }
    may_install "the newest Rust from conda-forge into target/newest"
    # This empties the prefix, so the build is beside it.
    micromamba create --quiet --yes --prefix target/newest --override-channels --channel conda-forge rust
    RUSTC=$PWD/target/newest/bin/rustc cargo test -p distlock --all-features --test ui --target-dir target/newest-build
}
long_package() {
    # Cargo takes all packages of one version to be the same, also those of an earlier commit.
    rm -rf "${CARGO_HOME:-$HOME/.cargo}"/registry/src/-*/distlock-* target/package-check
    cargo package -p distlock -p distlock-core -p distlock-macros -p distlock-store-tests -p distlock-cli --quiet --allow-dirty --target-dir target/package-check
}
# The README's install commands, in a project with an old lock file.
long_install() { tests/packaging/install.sh; }
# The oldest compilers that the manifests name. The `sqlx` feature needs a newer one than the rest.
long_msrv() {
    rust_version_in() { sed -n 's/^rust-version = "\(.*\)"/\1/p' "$1"; }
    local features
    features=$(sed -nE '/^\[features\]$/,/^\[/ s|^([a-z-]+) = .*|distlock/\1|p' Cargo.toml | grep -vx distlock/sqlx | xargs)
    with_rust "$(rust_version_in Cargo.toml)" build --locked -p distlock -p distlock-cli -p distlock-store-tests --features "$features"
    with_rust "$(rust_version_in examples/exactly_once/Cargo.toml)" build --locked -p distlock --no-default-features --features sqlx
}
# The documentation as docs.rs builds it. Marking the features that an item needs is unstable, so a stable compiler
# needs RUSTC_BOOTSTRAP. That variable makes Cargo rebuild dependencies, hence the separate directory.
long_docsrs() {
    RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS="--cfg docsrs -D warnings" cargo doc --locked --no-deps --all-features \
        -p distlock -p distlock-core -p distlock-macros -p distlock-store-tests --target-dir target/docsrs
}
# Known vulnerabilities and yanked versions among the dependencies.
long_advisories() {
    [ -n "$parts_are_named" ] || skip "it downloads the RustSec database, so it only runs by name: ./test.sh long advisories"
    cargo_deny check advisories
}
# The version number allows for the API changes since the last release.
long_semver() {
    local release
    release=$(git describe --tags --abbrev=0 --match 'v[0-9]*' 2>/dev/null) || skip "there is no release tag to compare with"
    if ! command -v cargo-semver-checks >/dev/null; then
        may_install "cargo-semver-checks with cargo install"
        cargo install --locked cargo-semver-checks
    fi
    cargo semver-checks --baseline-rev "$release" --all-features -p distlock -p distlock-core -p distlock-store-tests
}
# The mutation patches still apply. `cargo run -p mutations` checks that tests notice them.
long_patches() { cargo test "${packages[@]}" --test mutations -- --ignored; }

# skip REASON
# Ends a part of `long`, which then lists the part as skipped.
skipped_status=77
skip() {
    echo "SKIPPED: $1"
    exit "$skipped_status"
}

# Runs the given parts, or all of them, and saves the output of each in target/long.
long() {
    local parts part status failed=() skipped=() parts_are_named=${1-}
    parts=$(declare -F | sed -n 's/^declare -f long_//p' | xargs)
    echo "parts: $parts"
    mkdir -p target/long
    for part in ${*:-$parts}; do
        case $part in
            advisories | compiler | docsrs | msrv | package | portable | semver | targets | windows) ;;
            install) install_redis ;;
            *) install_servers ;;
        esac
        # Bash ignores `set -e` to the left of `||`, so a part would only fail if its last command did.
        set +e
        (set -e; step "long_$part") 2>&1 | tee "target/long/$part.log"
        status=$?
        set -e
        case $status in
            0) ;;
            "$skipped_status") skipped+=("$part") ;;
            *) failed+=("$part") ;;
        esac
    done
    [ ${#skipped[@]} = 0 ] || echo "test.sh: these parts were SKIPPED: ${skipped[*]}; the reasons are in target/long" >&2
    [ ${#failed[@]} = 0 ] || {
        echo "test.sh: these parts failed: ${failed[*]}; their output is in target/long" >&2
        exit 1
    }
}

case "${1-}" in
    all | ui | long) packages=("${whole_workspace[@]}") ;;
esac
case "${1-}" in
    all) shift; suite "$@" ;;
    quick) quick ;;
    ui) shift; ui "$@" ;;
    minimums) tests/packaging/minimums.sh ;;
    dependencies) cargo_deny check bans licenses sources ;;
    long) shift; long "$@" ;;
    versions) shift; on_versions "$@" ;;
    *) suite "$@" ;;
esac
