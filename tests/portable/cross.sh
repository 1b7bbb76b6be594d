# Sourced by wine.sh and check-targets.sh, from the repository's root.
# shellcheck shell=bash

# use_target TARGET build|check
# Provides the target's standard library to later `cargo --target TARGET` commands. With `check`, it may only be enough
# for type checks.
use_target() {
    local target=$1 mode=$2 sysroot variable
    ! compgen -G "$(rustc --print target-libdir --target "$target")/libstd-*" >/dev/null || return 0
    sysroot=$PWD/target/cross/$(rustc -V | cut -d ' ' -f 2)/$mode
    if [ ! -e "$sysroot/$target.complete" ]; then
        ! rustup target add "$target" 2>/dev/null || return 0
        echo "rustup cannot add $target, so its standard library is built from source"
        build_std "$target" "$mode" "$sysroot"
        touch "$sysroot/$target.complete"
    fi
    # RUSTFLAGS would override this variable, and also apply to the next target.
    variable=CARGO_TARGET_$(echo "$target" | tr a-z- A-Z_)_RUSTFLAGS
    export "$variable=--sysroot=$sysroot"
    unset RUSTFLAGS
}

# build_std TARGET build|check SYSROOT
# conda-forge has prebuilt libraries for only some targets and versions, but it has the source of each version.
build_std() {
    local target=$1 mode=$2 sysroot=$3 name
    local prefix=${sysroot%/*}/source libraries=$sysroot/lib/rustlib/$target/lib
    local source=$prefix/lib/rustlib/src/rust/library extension=rlib
    if [ ! -d "$source" ]; then
        command -v micromamba >/dev/null || {
            echo "install the Rust target $target with rustup, or install micromamba" >&2
            exit 1
        }
        micromamba create --quiet --yes --no-deps --prefix "$prefix" --override-channels --channel conda-forge \
            "rust-src=$(rustc -V | cut -d ' ' -f 2)"
    fi
    # The standard library uses unstable features.
    local -x RUSTC_BOOTSTRAP=1
    RUSTFLAGS="-Zforce-unstable-if-unmarked --cap-lints=allow" CARGO_PROFILE_RELEASE_OPT_LEVEL=0 \
        cargo "$mode" --quiet --release --locked --features panic-unwind --manifest-path "$source/sysroot/Cargo.toml" \
        --target "$target" --target-dir "$sysroot/build"
    mkdir -p "$libraries"
    [ "$mode" = build ] || extension=rmeta
    cp "$sysroot/build/$target/release/deps/"*".$extension" "$libraries"
    if [[ $mode = build && $target = *-windows-gnu ]]; then
        for name in rsbegin rsend; do
            rustc --target "$target" --emit=obj --cap-lints=allow -o "$libraries/$name.o" "$source/rtstartup/$name.rs"
        done
    fi
}
