# Each check is also in `.ci/run` or `./test.sh long`, so you can run it before you push.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # Advisories come without a commit of ours.
    - cron: "17 5 * * 1"

permissions:
  contents: read

# A new commit of a pull request ends the run for the one before.
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - run: rustup update stable --no-self-update
      - run: rustup component add rustfmt clippy
      # `./test.sh` installs cargo-deny with it.
      - uses: mamba-org/setup-micromamba@v2
      # The file store's tests mount file systems in a user namespace, which Ubuntu 24.04 restricts through AppArmor.
      - name: Allow unprivileged user namespaces
        run: |
          sudo sysctl --ignore --write kernel.apparmor_restrict_unprivileged_userns=0
          unshare --map-root-user --mount true
      - run: bash .ci/run

  # What needs no server and no Unix. `./test.sh long portable` has the same commands.
  others:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: rustup update stable --no-self-update
      - run: cargo test --locked -p portable
      - run: cargo run --locked -p quickstart
      - run: cargo build --locked -p distlock -p distlock-cli --all-features

  # The parts of `./test.sh long` that check what users install. The others take too long for every change.
  release:
    strategy:
      fail-fast: false
      matrix:
        part: [advisories, docsrs, install, msrv, semver]
    runs-on: ubuntu-latest
    timeout-minutes: 45
    # A new advisory about a dependency does not stop a change that has nothing to do with it.
    continue-on-error: ${{ matrix.part == 'advisories' && github.event_name == 'pull_request' }}
    steps:
      - uses: actions/checkout@v6
        with:
          # `semver` needs the tag of the last release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup update stable --no-self-update
      - run: ./test.sh long ${{ matrix.part }}
