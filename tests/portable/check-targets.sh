#!/usr/bin/env bash
# Type-checks and lints the library and the CLI for other platforms, or for the given targets. Nothing is linked or run.
set -euo pipefail
cd "$(dirname "$0")/../.."
source tests/portable/cross.sh

[ $# -gt 0 ] || set -- aarch64-apple-darwin aarch64-unknown-linux-gnu x86_64-pc-windows-msvc

# ring's build script needs the target's C compiler, and a type check does not need its output. Cargo skips a build
# script if the configuration has an entry for the package's `links` name.
ring=ring_core_$(cargo pkgid ring | sed 's/.*@//; s/\./_/g')_

for target; do
    use_target "$target" check
    cargo clippy --locked --target "$target" --config "target.$target.$ring.rustc-link-lib=[]" \
        -p distlock -p distlock-core -p distlock-store-tests -p distlock-cli --all-features -- -D warnings
done
