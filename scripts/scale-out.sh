#!/usr/bin/env bash
# Measures how throughput grows with the cluster. Three stores take steady puts of 4 KiB, and more stores
# join. Every disk is emulated with a fixed write rate, so that the processes of one machine behave like
# separate machines. Prints throughput and p99 over time, and then for each case the share of linear growth,
# the time until it reaches 0.85, and the measured rate of the disks. Needs Linux 5.19 and Python 3.15.
#   uniform       puts into 90 regions
#   busy-tenth    puts into 18 of 180 regions
#   one-region    puts into data that fits one region
#   etcd          the same puts and disks, on a cluster of 3 members and on a larger one
#   --cases L     cases to run (default: all of the above, which take about 6 minutes)
#   --stores N    stores, or members of etcd, after the join (default 9)
#   --disk-mib N  MiB per second that each disk writes (default 4)
#   --baseline N  seconds measured before the join, and on each etcd cluster (default 15)
#   --seconds N   seconds measured after the first store starts to join (default 60)
#   --etcd P      compare with the etcd binary P
#   --plot FILE   also draw throughput over time as SVG
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

run_benchmark scale-out "$@"
