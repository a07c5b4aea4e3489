name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  package:
    # The binary and the wheel need a glibc at least as new as that of this image.
    runs-on: ubuntu-22.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: scripts/package.sh --tarball dist
      - run: scripts/python.sh wheel dist
      - name: Check that the tag names this version
        if: github.ref_type == 'tag'
        run: ls dist/quorate-"${GITHUB_REF_NAME#v}"-{linux-*.tar.gz,*-abi3-*.whl}
      - name: Start a cluster from each artifact
        run: |
          sudo apt-get install -y ./dist/*.deb
          tar -xf dist/*.tar.gz -C "$RUNNER_TEMP"
          for program in /usr/bin/quorate "$RUNNER_TEMP"/quorate-*/bin/quorate; do
            "$program" up --ephemeral
            "$program" kv put hello world
            "$program" down
          done
      - name: Test the wheel
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install dist/*.whl pytest pytest-timeout
          "$RUNNER_TEMP/venv/bin/pytest" client/python
      - run: sha256sum quorate* >SHA256SUMS
        working-directory: dist
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: dist

  draft:
    if: github.ref_type == 'tag'
    needs: package
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" -d -t "Quorate ${GITHUB_REF_NAME#v}" -n "" quorate* SHA256SUMS
