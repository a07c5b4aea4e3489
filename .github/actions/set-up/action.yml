name: Set up
description: Installs the pinned compiler, and restores the cache of builds and downloads.

inputs:
  cache:
    description: The name of the cache.
    required: true

runs:
  using: composite
  steps:
    - run: rustup toolchain install
      shell: bash
    # After a change to Cargo.lock, this starts from the previous cache.
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        cache-directories: ~/.cache/quorate
        cache-on-failure: true
