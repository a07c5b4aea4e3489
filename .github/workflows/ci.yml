name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The rolling upgrade builds the previous release.
          fetch-depth: 0
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/quorate
            ~/.cargo/registry
          key: ${{ runner.os }}-${{ hashFiles('Cargo.lock') }}
      - name: Draw fresh seeds for the nightly run
        if: github.event_name == 'schedule'
        run: |
          echo "QUORATE_FIRST=$((GITHUB_RUN_NUMBER * 1000))" >>"$GITHUB_ENV"
          echo "PROPTEST_RNG_SEED=$GITHUB_RUN_NUMBER" >>"$GITHUB_ENV"
      - run: .ci/run
