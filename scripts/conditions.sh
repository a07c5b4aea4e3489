#!/usr/bin/env bash
# Benchmarks Quorate under one adverse condition: slow or stalled disks, long links, big data, little
# memory, a hot range or many regions. Starts its own cluster with default settings, and prints each
# figure with PASS or FAIL. Needs Linux and Python 3.10.
#   --help          list the conditions; after a condition, list its flags and their defaults
#   --seconds N     length of each measured run
#   --delay-ms N    added latency of a sync, or round-trip time of a link
#   --gib N         data on each store
#   --value-size N  bytes per value
#   --memory-mib N  the store's memory setting
#   --regions N     number of regions
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

command -v python3 >/dev/null || install_packages "Python" python3
conditions=(python3 -B "$QUORATE_ROOT/tests/bench/conditions.py")
case " $* " in "  " | *" -h "* | *" --help "*) exec "${conditions[@]}" "$@" ;; esac

set_up
build
own_cluster conditions
case "$1" in cloud-disk | slow-store | stalled-disks) build_slow_sync ;; esac
BENCH_QUORATE="$QUORATE" BENCH_SLOW_SYNC="$work/slow-sync" BENCH_WORK="$work" "${conditions[@]}" "$@"
