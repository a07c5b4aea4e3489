#!/usr/bin/env bash
# Checks that balancing converges: an empty fourth store joins 3 stores with 200 regions, at default
# settings. Prints the time until replica and leader counts differ by at most 10 % of the mean, and the
# remaining skew. Then it stops the load and watches for new operators.
# Passes (exit code 0) if no operator starts and no write is lost.
#   --minutes N    how long no operator may start (default 5)
#   --regions N    regions (default 200)
#   --records FILE KEY TAB VALUE lines to load (default: Debian's package index, by dataset.sh)
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

minutes=5 regions=200 records=()
while [ $# -gt 0 ]; do
    needs_value "$1" $#
    case "$1" in
    --minutes) minutes="$2"; shift 2 ;;
    --regions) regions="$2"; shift 2 ;;
    --records) records=(--records "$(realpath "$2")"); shift 2 ;;
    -h | --help) sed -n '2,8s/^# \{0,1\}//p' "$0"; exit 0 ;;
    *) fail "unknown argument $1: see --help" ;;
    esac
done

set_up
build
use_sample_records "${records[@]}"
cd "$QUORATE_ROOT"
exec ./quorate demo rebalance --regions "$regions" --still "$((60 * minutes))" --defaults \
    --limit "$((1800 + 60 * minutes))" "${records[@]}"
