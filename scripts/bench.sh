#!/usr/bin/env bash
# Benchmarks Quorate (3 stores, 3 placement members) against 3 nodes of etcd 3.7, on the same machine
# and disk and with the same load generator. etcd is built from its Go module at the first run.
# Both fsync every write on a majority. Rounds are interleaved, and the idle system is paused.
# Prints the minimum, median and maximum throughput ratio of each comparison:
#   raw           puts and gets, against etcd
#   transactions  one-key transactions with 64 clients, against raw calls and against etcd
#   transfers     transfers between 10 and 10,000 accounts in each transaction mode, against etcd
#   cas, ids      compare-and-swap against puts; puts with operation ids against puts without
#   watchers      puts into a region with 1,000 watchers (of one key, or of one range each) against none
#   feed          transactions with a change feed against none, and the feed's latency
#   expiry        scans of a region after 90 % of its keys expired, against one that never had them
#   versions      scans of keys with old versions, before and after GC
#   gateway       etcd's API against etcd, with 64 connections. Its workloads are put, cas, get, hot-key,
#                 lease (puts with a lease), create (Kubernetes' create with a lease), watch (the latency
#                 of events with 10,000 watchers), and page and count (the servers' CPU time for the
#                 first 500 of all keys, and for their number, with one client)
# Two further parts run only on request and without the others. They have emulated disks, one placement
# member and keys of their own, and print medians:
#   overload      completed puts of 16 KiB with 16 to 4,000 writers (--value-size, --clients), against etcd
#   neighbour     the latency of small puts beside 12 and 192 such writers, against etcd
#   --disk-mib N  for these two: the MiB/s of each disk (default 4)
#   --against P   compare with the binary P, such as an older quorate, instead of etcd
#                 (raw, overload and neighbour only)
#   --nodes       run Quorate as three nodes, which also serve etcd's API, instead of nine processes
#                 (raw, transactions, transfers and gateway only)
#   --parts L     parts to run (default: raw to gateway),
#                 or only "tls": TLS and a prefix role against plaintext, with 64 clients
#   --rounds N    rounds (default 3)
#   --seconds N   length of each measured run (default 10)
#   --slice-ms N  for a noisy machine: alternate the compared systems every N ms, and report only
#                 throughput. 100 works well; from about 300, paused clusters hold elections
#   --quick       one round of 3 seconds
#   --clients L   list of client counts (default "1 64 256")
#   --workloads L list of workloads (default "put get"; for the part gateway, all of its own)
#   --gateways N  number of gateways (default 3)
#   --gateway-regions N  number of regions that hold the gateways' keys (default 10)
#   --keys N      number of keys, of 16 B each (default 100000)
#   --regions N   number of regions that hold them for the SDK (default 100)
#   --value-size N  bytes per value (default 256)
#   --sync-ms N   once the keys are loaded, delay every fsync of both systems by N ms
#   --etcd P      compare with the etcd binary P
#   --csv FILE    also write all runs to a CSV file
#   --plot FILE   also draw an SVG: throughput against latency for the part raw, or completed against
#                 offered load for the part overload
#
# These parts run only on request and without the others, on emulated large machines (Linux only):
#   cold-reads    gets that miss the cache, with the default limits against raised ones
#   timestamps    the transactions a second for which placement has the threads, from many small clients
#   ceiling       puts of existing and of new keys through etcd's API, with ample CPU
#   copy-impact   the p99 of writes while regions gain replicas, with a CPU quota for each node (needs root)
# They take --keys and one number for --clients, with defaults of their own, and:
#   --cores N       the cores of each node (default 32)
#   --node-count N  the number of nodes (default: 1 for cold-reads, 5 for copy-impact, and otherwise 3)
#   --sync-us N     the time of an fsync (default 300)
#   --read-us N     for cold-reads: the time of a read from disk (default 1000)
#   --slowdown N    the factor by which the clock is slowed. Raise it if that raises a rate
#   --fine-revisions  for ceiling: give the data fine revisions
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

run_benchmark bench "$@"
