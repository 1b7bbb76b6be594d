# Runs tests, each in its own process, and reports the results. test.sh sources this file.
# shellcheck shell=bash
#
# `cargo test` runs all tests of a binary in one process. A process has one thread for renewals, so a test with thousands of
# leases would delay the renewals of the other tests.
#
# A test that cannot run everywhere is marked as in `#[ignore = "needs root"]`. It is reported as skipped if its requirement
# is in `lacking`, and otherwise runs. Other ignored tests are child processes, or belong to `./test.sh long`.

# Tests wait more than they compute.
side_by_side=12

# start_report REQUIREMENTS..
# Starts an empty report, for a machine that lacks these requirements.
start_report() {
    lacking=$(printf '%s\n' "$@")
    results=$(mktemp -d)
    touch "$results"/{passed,failed,skipped}
    export lacking results
}

# run_test DIRECTORY BINARY NAME
run_test() {
    local binary=$2 name=$3 log=$results/$$.log status=0 requirement
    local suite=${binary##*/}
    local label="${suite%-*} $name"
    cd "$1" || return
    "$binary" --exact "$name" </dev/null >"$log" 2>&1 || status=$?
    if [ $status = 0 ] && grep -q ' 0 passed; 0 failed; 1 ignored;' "$log"; then
        requirement=$(sed -n 's/.* ignored, needs \([^;]*\).*/\1/p' "$log")
        [ -n "$requirement" ] || return 0
        if grep -qxF "$requirement" <<<"$lacking"; then
            echo "$label (needs $requirement)" >>"$results/skipped"
            return
        fi
        set -- "$binary" --exact "$name" --ignored
        [ "$requirement" != root ] || [ "$(id -u)" = 0 ] || set -- sudo -n "$@"
        "$@" </dev/null >"$log" 2>&1 || status=$?
    fi
    if [ $status = 0 ]; then
        echo "$label" >>"$results/passed"
        echo "passed in $SECONDS s: $label"
    else
        echo "$label" >>"$results/failed"
        printf '%s\n' "failed in $SECONDS s: $label" "$(cat "$log")"
    fi
}

# build_tests CARGO_ARGUMENTS..
# Builds tests, and prints `DIRECTORY|BINARY` for each of their binaries.
build_tests() {
    cargo test --no-run --message-format json-render-diagnostics "$@" |
        sed -nE 's/.*"manifest_path":"([^"]+)\/Cargo.toml".*"test":true},"features".*"executable":"([^"]+)".*/\1|\2/p' | sort
}

# list_tests FILTERS..
# Reads the output of `build_tests`. Prints the directory, the binary and the name of each test, separated by NULs.
list_tests() {
    local directory binary name
    while IFS='|' read -r directory binary; do
        "$binary" --list --format terse "$@" | while read -r name; do
            printf '%s\0' "$directory" "$binary" "${name%: test}"
        done || return
    done
}

# run_tests FILTERS..
# Reads the output of `build_tests`, and runs the tests that match.
run_tests() {
    # The tests of a procedural macro link the standard library dynamically.
    local -x LD_LIBRARY_PATH
    LD_LIBRARY_PATH=$(rustc --print target-libdir)
    list_tests "$@" | xargs -0 -r -n 3 -P "$side_by_side" bash -c "$(declare -f run_test)"'; run_test "$@"' run_test ||
        echo "some tests could not be started" >>"$results/failed"
}

# run_doctests CARGO_ARGUMENTS..
run_doctests() {
    local log=$results/doctests.log
    cargo test --doc --no-fail-fast "$@" | tee "$log" || grep -q '\.\.\. FAILED$' "$log" ||
        echo "the doctests did not compile" >>"$results/failed"
    sed -n 's/^test \(.*\) \.\.\. ok$/\1/p' "$log" >>"$results/passed"
    sed -n 's/^test \(.*\) \.\.\. FAILED$/\1/p' "$log" >>"$results/failed"
}

# Prints the names of the skipped and failed tests, and the counts. Fails if a test failed, or if none ran.
finish_report() {
    local passed failed skipped
    passed=$(($(wc -l <"$results/passed")))
    failed=$(($(wc -l <"$results/failed")))
    skipped=$(($(wc -l <"$results/skipped")))
    echo
    sort "$results/skipped" | sed 's/^/SKIPPED: /'
    sort "$results/failed" | sed 's/^/FAILED: /'
    echo "$passed passed, $failed failed, $skipped skipped"
    rm -r "$results"
    [ $failed = 0 ] && [ $passed != 0 ]
}
