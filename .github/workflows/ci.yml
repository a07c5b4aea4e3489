name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The cache action keeps the dependencies' artifacts from this directory.
  CARGO_TARGET_DIR: ${{ github.workspace }}/target

jobs:
  program:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/set-up
        with:
          cache: program
      - run: scripts/cargo.sh build --locked --release -p quorate-cli --bin quorate
      - uses: actions/upload-artifact@v7
        with:
          name: program
          path: target/release/quorate
          retention-days: 3

  code:
    name: ${{ matrix.group }}
    strategy:
      fail-fast: false
      matrix:
        group: [lints, cores, simulator]
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/test
        with:
          group: ${{ matrix.group }}

  clusters:
    name: ${{ matrix.group }}
    needs: program
    strategy:
      fail-fast: false
      matrix:
        group: [processes, compatibility, faults]
    runs-on: ubuntu-latest
    timeout-minutes: ${{ (github.event_name == 'push' || github.event_name == 'pull_request') && 90 || 360 }}
    env:
      QUORATE_PROGRAM: ${{ github.workspace }}/data/program/quorate
    steps:
      - uses: actions/checkout@v7
        with:
          # The rolling upgrades build earlier releases.
          fetch-depth: 0
      - uses: actions/download-artifact@v8
        with:
          name: program
          path: data/program
      - run: chmod +x "$QUORATE_PROGRAM"
      - uses: ./.github/actions/test
        with:
          group: ${{ matrix.group }}

  # The other events run the long forms of scripts/compat.sh and scripts/kubernetes.sh, in the job above.
  suites:
    name: ${{ matrix.script }}
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    needs: program
    strategy:
      fail-fast: false
      matrix:
        script: [compat.sh, kubernetes.sh]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env:
      QUORATE_PROGRAM: ${{ github.workspace }}/data/program/quorate
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          name: program
          path: data/program
      - run: chmod +x "$QUORATE_PROGRAM"
      - uses: ./.github/actions/set-up
        with:
          cache: ${{ matrix.script }}
      - run: scripts/${{ matrix.script }} --quick
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.script }}
          path: data/compat-failed
          if-no-files-found: ignore

  upgrade:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: ./.github/actions/set-up
        with:
          cache: upgrade
      - run: scripts/upgrade.sh "$(sed -n 's/^previous_release=//p' scripts/test.sh)"

  cargo-test:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/set-up
        with:
          cache: cargo-test
      - run: scripts/cargo.sh test --locked --no-fail-fast

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/set-up
        with:
          cache: advisories
      - run: cargo install --locked --version 0.23.0 cargo-audit
      # .cargo/audit.toml lists the exceptions.
      - run: cargo audit --deny warnings
      - run: cargo audit --deny warnings --file client/python/Cargo.lock
