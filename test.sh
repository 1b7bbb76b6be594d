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

source tests/scripts/programs.sh
source tests/scripts/runner.sh
source tests/scripts/long.sh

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
