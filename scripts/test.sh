#!/usr/bin/env bash
# Sets up as up.sh does, then every check and every test: format, lints, unit and golden tests,
# seeds of the simulator, processes on the real binary, JuiceFS on a cluster. Arguments go to
# `cargo test`, and JuiceFS is left out then.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

set_up
set_up_browser
set_up_s3
cd "$QUORATE_ROOT"
for part in fmt clippy; do
    cargo "$part" --version >/dev/null 2>&1 ||
        fail "cargo $part is missing: rustup component add rustfmt clippy"
done
set_up_packaging
cargo fmt --all --check
cargo clippy --locked --workspace --all-targets -- -D warnings
# The process tests run the program itself, and the SDK's examples.
compile --example lease --example configuration --example transfer
export QUORATE_PROGRAM="$CARGO_TARGET_DIR/debug/quorate"
cargo test --locked --workspace --no-fail-fast "$@"
[ $# -gt 0 ] || scripts/compat.sh juicefs
