#!/usr/bin/env bash
# Every check and every test: format, lints, unit and core tests in the dev profile, then seed sweeps,
# process tests and TiKV's clients on the release build. Installs what is missing.
# With arguments, runs `cargo test --workspace` with them instead of all tests.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

set_up
set_up_browser
set_up_s3
set_up_prometheus
set_up_packaging
command -v openssl >/dev/null || install_packages "OpenSSL" openssl
lint
build
QUORATE_PROGRAM="$(realpath "$QUORATE")"
export QUORATE_PROGRAM
# The process tests also run the SDK's examples.
cargo build --locked --workspace --example counter --example lease --example configuration --example transfer
if [ $# -gt 0 ]; then
    exec cargo test --locked --workspace --no-fail-fast "$@"
fi

status=0
cargo test --locked --workspace --exclude quorate-tests --no-fail-fast || status=$?
RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps || status=$?
cargo test --locked --release -p quorate-tests --no-fail-fast || status=$?
scripts/compat.sh --quick || status=$?
exit "$status"
