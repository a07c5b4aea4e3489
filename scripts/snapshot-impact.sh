#!/usr/bin/env bash
# Measures the p99 of writes while a returning store receives a snapshot of every region, relative to
# the preceding window. Prints each round and the median ratio.
#   --rounds N          rounds (default 5)
#   --seconds N         length of the baseline window (default 60)
#   --mib N             MiB of data (default 256)
#   --rate N            writes per second (default 500)
#   --store-flag FLAG   an extra flag for every store, such as --snapshot-send-mib-per-sec=0
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

case "${1:-}" in
-h | --help) sed -n '2,8s/^# \{0,1\}//p' "$0"; exit 0 ;;
esac
set_up
build
QUORATE_PROGRAM="$QUORATE" cargo run --locked --release --quiet -p quorate-tests --example snapshot_impact -- "$@"
