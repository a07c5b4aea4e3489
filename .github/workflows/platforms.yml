name: Platforms

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

env:
  # The cache action keeps the dependencies' artifacts from this directory.
  CARGO_TARGET_DIR: ${{ github.workspace }}/target

jobs:
  readme:
    name: ${{ matrix.runner }}
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/set-up
        with:
          cache: ${{ matrix.runner }}
      # On macOS, /bin/bash is version 3.2.
      - name: Start a cluster
        run: |
          /bin/bash scripts/up.sh
          ./quorate kv put hello world
          ./quorate down
      - name: Check that RocksDB was not compiled
        if: runner.os == 'Linux'
        run: ls ~/.cache/quorate/rocksdb/*/prebuilt/librocksdb.a
      # With CI set, a test that this platform cannot run would fail instead of being skipped.
      - run: env -u CI /bin/bash scripts/test.sh
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.runner }}
          path: data/test-logs.*
          if-no-files-found: ignore

  oldest-compiler:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/set-up
        with:
          cache: oldest-compiler
      - run: scripts/platforms.sh oldest
