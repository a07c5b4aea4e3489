name: Set up
description: Installs the pinned compiler and micromamba, and restores the cache of builds and downloads.

inputs:
  cache:
    description: The name of the cache.
    required: true

runs:
  using: composite
  steps:
    - run: rustup toolchain install
      shell: bash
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
