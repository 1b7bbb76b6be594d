# Runs tests, each in its own process, and reports the results. test.sh sources this file.
# shellcheck shell=bash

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
