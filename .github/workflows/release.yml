name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  package:
    name: ${{ matrix.architecture }}
    strategy:
      matrix:
        include:
          - architecture: amd64
            runner: ubuntu-24.04
          - architecture: arm64
            runner: ubuntu-24.04-arm
    runs-on: ${{ matrix.runner }}
    # The binary and the wheel need a glibc at least as new as that of this image: 2.35.
    container:
      image: ubuntu:22.04
      # Without an init process, the processes of a stopped cluster would remain as zombies.
      options: --init
    defaults:
      run:
        shell: bash
    timeout-minutes: 90
    steps:
      - name: Install what the image lacks
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates curl git procps
          curl --proto '=https' --tlsv1.2 -fsS https://sh.rustup.rs | sh -s -- -y --default-toolchain none
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
          # The checkout belongs to the runner's user, and the package takes its time from git.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
        env:
          DEBIAN_FRONTEND: noninteractive
      - uses: actions/checkout@v7
      # With it, the packages get the same RocksDB as the tests.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python
        run: |
          micromamba create --yes --prefix /opt/python --override-channels --channel conda-forge python=3.15 pip
          echo /opt/python/bin >>"$GITHUB_PATH"
      - run: scripts/package.sh --tarball dist
      - name: Check that RocksDB was not compiled
        run: ls ~/.cache/quorate/rocksdb/*/prebuilt/librocksdb.a
      - run: scripts/python.sh wheel dist
      - name: Check that the tag names this version
        if: github.ref_type == 'tag'
        run: ls dist/quorate-"${GITHUB_REF_NAME#v}"-{linux-*.tar.gz,*-abi3-*.whl}
      - name: Start a cluster from each artifact
        run: |
          DEBIAN_FRONTEND=noninteractive apt-get install -y ./dist/*.deb
          tar -xf dist/*.tar.gz -C "$RUNNER_TEMP"
          for program in /usr/bin/quorate "$RUNNER_TEMP"/quorate-*/bin/quorate; do
            "$program" up --ephemeral
            "$program" kv put hello world
            "$program" down
          done
      - name: Test the wheel
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install dist/*.whl -r client/python/tests/requirements.txt
          "$RUNNER_TEMP/venv/bin/pytest" client/python
        env:
          QUORATE_PROGRAM: /usr/bin/quorate
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.architecture }}
          path: dist

  draft:
    if: github.ref_type == 'tag'
    needs: package
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          merge-multiple: true
      - run: sha256sum quorate* >SHA256SUMS
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" -d -t "Quorate ${GITHUB_REF_NAME#v}" -n "" quorate* SHA256SUMS
