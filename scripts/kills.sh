#!/usr/bin/env bash
# Measures the write outage after a store crash: 3 stores at default settings with 300 regions, so each
# leads about 100. Kills (-9) one store at a time, under a checked load on the regions that it leads,
# restarts it, and waits for the cluster to recover. Prints each kill's longest gap between acknowledged
# writes of any region, and finally the maximum, the median and the number of lost writes.
# Passes (exit code 0) if the maximum is under 1.5 s and no write is lost.
#   --kills N      kills (default 20)
#   --regions N    regions (default 300)
#   --records FILE KEY TAB VALUE lines to load (default: Debian's package index, by dataset.sh)
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

kills=20 regions=300 records=()
while [ $# -gt 0 ]; do
    needs_value "$1" $#
    case "$1" in
    --kills) kills="$2"; shift 2 ;;
    --regions) regions="$2"; shift 2 ;;
    --records) records=(--records "$(realpath "$2")"); shift 2 ;;
    -h | --help) sed -n '2,9s/^# \{0,1\}//p' "$0"; exit 0 ;;
    *) fail "unknown argument $1: see --help" ;;
    esac
done

set_up
build
use_sample_records "${records[@]}"
cd "$QUORATE_ROOT"
# Gaps are accurate to 50 ms: a region's next write is sent 40 ms after the last response.
exec ./quorate demo failover --regions "$regions" --kills "$kills" --led-only --pause 40 \
    --within 1500 --limit "$((300 + 60 * kills))" "${records[@]}"
