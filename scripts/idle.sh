#!/usr/bin/env bash
# Measures the cost of idle regions: 3 stores at default settings, with many quiescent regions that
# hold data. Prints each store's CPU usage over a minute and its resident memory (both from /proc),
# and then the startup time of a store.
#   --regions N   regions (default 1000)
#   --seconds N   length of the measurement (default 60)
#   --keys N      total keys, of 16 B with values of 256 B (default 100000)
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

run_benchmark idle "$@"
