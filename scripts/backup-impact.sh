#!/usr/bin/env bash
# Measures the p99 of writes with and without a full backup. Then compares the restore rate, into one
# store and into three, with the disk's fsynced sequential rate. A short run: --mib 192 --rounds 2.
#   --mib N          MiB of data (default 1024)
#   --replicas N     1 or 3, on as many stores, which share the one disk (default 3)
#   --rounds N       rounds, each without and with a backup (default 3)
#   --slices N       for a noisy machine: each round alternates N windows with the backup running and
#                    N with it paused, and compares their median p99s (default 1)
#   --rate N         writes per second (default 500)
#   --mib-per-sec N  the backup's rate limit (default 32, as in the command)
#   --cpu-percent N  the backup's share of a store's CPU (default: as in the command)
#   --value-size N   value size in bytes (default 1008)
#   --port N         the first of 100 ports (default: those of quorate up)
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

run_benchmark backup-impact "$@"
