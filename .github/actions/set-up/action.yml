name: Set up
description: Installs the pinned compiler, Python, Java and micromamba, and restores the cache of builds and downloads.

inputs:
  cache:
    description: The name of the cache.
    required: true

runs:
  using: composite
  steps:
    - run: rustup toolchain install
      shell: bash
    - uses: actions/setup-python@v6
      with:
        python-version: "3.15"
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
    # The scripts fetch RocksDB and other tools with it. Not every runner has a conda client.
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: ${{ runner.temp }}/micromamba-bin/micromamba
        init-shell: none
    - run: echo "$RUNNER_TEMP/micromamba-bin" >>"$GITHUB_PATH"
      shell: bash
    # After a change to Cargo.lock, this starts from the previous cache.
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        cache-directories: ~/.cache/quorate
        cache-on-failure: true
