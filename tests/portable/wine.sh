#!/usr/bin/env bash
# Builds the portable suite and the quickstart for Windows, and runs them under Wine. Arguments go to the suite.
#
# Wine enforces Windows's sharing modes. It does not enforce file locks against readers, and it has neither NTFS nor
# Windows's timers.
set -euo pipefail
cd "$(dirname "$0")/../.."
source tests/portable/cross.sh

target=x86_64-pc-windows-gnu
compiler=x86_64-w64-mingw32-gcc

has_programs() { command -v wine >/dev/null && command -v "$compiler" >/dev/null; }

# Asks for permission if there is a terminal. Without one, as in CI, nobody could answer.
may_install() {
    [ -t 0 ] || return 0
    local answer
    read -r -p "wine.sh: install Wine and MinGW-w64 (about 1 GB)? [y/N] " answer && [[ $answer = [yY]* ]]
}

install_programs() {
    local as_root=(env DEBIAN_FRONTEND=noninteractive)
    [ "$(id -u)" = 0 ] || as_root=(sudo "${as_root[@]}")
    if command -v apt-get >/dev/null && may_install; then
        "${as_root[@]}" apt-get update -q
        "${as_root[@]}" apt-get install -y -q --no-install-recommends wine wine64 gcc-mingw-w64-x86-64-win32
    elif command -v dnf >/dev/null && may_install; then
        "${as_root[@]}" dnf install -y wine-core mingw64-gcc mingw64-winpthreads-static
    fi
    has_programs || {
        echo "wine.sh: install Wine and MinGW-w64 ($compiler), then run this again" >&2
        exit 1
    }
}

has_programs || install_programs
use_target "$target" build

# A separate Windows installation, which leaves the user's alone and does not offer to download Mono and Gecko.
export WINEPREFIX=$PWD/target/cross/wine WINEDEBUG=${WINEDEBUG--all} WINEDLLOVERRIDES="mscoree,mshtml="
if [ ! -e "$WINEPREFIX/complete" ]; then
    mkdir -p "$WINEPREFIX"
    wine wineboot --init
    library=$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll
    [ -e "$library" ] || "$compiler" -shared -o "$library" tests/portable/bcryptprimitives.c
    touch "$WINEPREFIX/complete"
fi

export CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=wine
wine --version
cargo test --locked --target "$target" -p portable -- "$@"
env -u DISTLOCK_URL cargo run --locked --target "$target" -p quickstart | tee target/cross/quickstart.log
# The quickstart also exits with success if it has seen several holders.
grep -q "No two processes held the lock at the same time" target/cross/quickstart.log
