#!/usr/bin/env bash
# Runs cargo with the target directory and the RocksDB library that the other scripts use.
#
#   scripts/cargo.sh test --workspace --test raft leases_are_granted
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

set_up
exec cargo "$@"
