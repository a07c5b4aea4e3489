#!/usr/bin/env bash
# Benchmarks Quorate under one adverse condition: slow or stalled disks, long links, big data, little
# memory, a hot range, hot keys, many regions, stores or clients, or big data behind etcd's API. Starts its
# own cluster with default settings, and prints each figure with PASS or FAIL. Needs Linux and Python 3.15.
#   --help          list the conditions; after a condition, list its flags and their defaults
#   --seconds N     length of each measured run
#   --delay-ms N    added latency of a sync, or round-trip time of a link
#   --gib N         data on each store
#   --value-size N  bytes per value
#   --memory-mib N  the store's memory setting
#   --regions N     number of regions
#   --stores N      number of stores
#   --clients N     number of SDK instances
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

run_benchmark conditions "$@"
