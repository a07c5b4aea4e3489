#!/usr/bin/env bash
# Builds, tests or measures the Python package in client/python. Installs what is missing.
#   test [ARGUMENT...]  run the lints, install an unoptimised wheel, and run pytest with these arguments
#   wheel DIR           build the release wheel into DIR
#   bench               compare the release wheel's gets and puts with tikv-python's
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

package="$QUORATE_ROOT/client/python" bin="$COMPAT_VENV/bin"
export PYTHONDONTWRITEBYTECODE=1

# Builds the wheel into the directory $1. Further arguments go to maturin.
build_wheel() (
    set_up_rust
    need_program cc gcc libc6-dev
    pip_install maturin 1.17.3
    # Other builds would hold the lock of a shared directory.
    CARGO_TARGET_DIR+=/python
    mkdir -p "$CARGO_TARGET_DIR"
    own_build
    cd "$package"
    cargo fetch --locked || fail "if the SDK's manifests have changed, run 'cargo fetch' in client/python"
    "$bin/maturin" build --locked --interpreter "$bin/python" --out "$@"
)

# Provides the program, and a directory $work whose packages Python finds.
prepare() {
    if [ -z "${QUORATE_PROGRAM:-}" ]; then
        set_up
        build
    fi
    QUORATE_PROGRAM="$(realpath "${QUORATE_PROGRAM:-$QUORATE}")"
    work="$(mktemp -d)"
    trap 'rm -rf "$work"' EXIT
    export QUORATE_PROGRAM PYTHONPATH="$work/packages"
    pip_install tikv-python 0.1.1
    cd "$package"
}

install_wheel() {
    build_wheel "$work" "$@"
    "$bin/pip" install --quiet --disable-pip-version-check --no-index --target "$PYTHONPATH" "$work"/*.whl
}

case "${1:-} $#" in
"test "*)
    prepare
    need_component rustfmt
    need_component clippy
    need_program ps procps
    set_up_python_linters
    "$bin/pip" install --quiet --disable-pip-version-check --requirement tests/requirements.txt
    cargo fmt --check
    "$bin/ruff" check --quiet --no-cache
    "$bin/ruff" format --quiet --no-cache --diff
    "$bin/mypy" --cache-dir=/dev/null python tests examples
    # Clippy compiles the crate, because `cargo clippy` would go through all dependencies again.
    RUSTC_WORKSPACE_WRAPPER=clippy-driver install_wheel -- -D warnings
    (cd "$work" && "$bin/stubtest" --allowlist "$package/tests/stubtest-allowlist.txt" quorate)
    "$bin/pytest" -p no:cacheprovider "${@:2}"
    ;;
"wheel 2")
    mkdir -p -- "$2"
    build_wheel "$(realpath -- "$2")" --release
    ;;
"bench 1")
    prepare
    install_wheel --release
    "$bin/python" tests/bench.py
    ;;
"-h 1" | "--help 1") sed -n '2,5s/^# \{0,1\}//p' "$0" ;;
*) fail "expected 'test', 'wheel DIR' or 'bench': see --help" ;;
esac
