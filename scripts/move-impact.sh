#!/usr/bin/env bash
# Measures the p99 of writes while all regions grow from 3 to 5 replicas, while they shrink to 3, while
# replicas move, and while a store joins. Each is compared with the median second of the preceding
# window under the same load: about 500 writes per second, each timed from when it was due.
# Uses default settings and 5 stores. Prints each round's ratios, their medians, and the lost writes.
# Passes (exit code 0) if every median is at most 3 and no write is lost.
#   --rounds N     rounds (default 5)
#   --seconds N    length of each baseline window (default 60)
#   --regions N    regions (default 24)
#   --records FILE KEY TAB VALUE lines to load (default: Debian's package index, by dataset.sh)
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

rounds=5 seconds=60 regions=24 records=()
while [ $# -gt 0 ]; do
    needs_value "$1" $#
    case "$1" in
    --rounds) rounds="$2"; shift 2 ;;
    --seconds) seconds="$2"; shift 2 ;;
    --regions) regions="$2"; shift 2 ;;
    --records) records=(--records "$(realpath "$2")"); shift 2 ;;
    -h | --help) sed -n '2,10s/^# \{0,1\}//p' "$0"; exit 0 ;;
    *) fail "unknown argument $1: see --help" ;;
    esac
done

set_up
build
use_sample_records "${records[@]}"
cd "$QUORATE_ROOT"
exec ./quorate demo impact --max-ratio 3 --rounds "$rounds" --seconds "$seconds" --regions "$regions" \
    --limit "$((300 + rounds * (4 * seconds + 600)))" "${records[@]}"
