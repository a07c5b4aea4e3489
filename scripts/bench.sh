#!/usr/bin/env bash
# Benchmarks Quorate (3 stores, 3 placement members) against 3 nodes of etcd 3.7, on the same machine
# and disk and with the same load generator. etcd is built from its Go module at the first run.
# Both fsync every write on a majority. Rounds are interleaved, and the idle system is paused.
# Prints the minimum, median and maximum throughput ratio of each comparison:
#   raw           puts and gets, against etcd
#   transactions  one-key transactions with 64 clients, against raw calls and against etcd
#   cas, ids      compare-and-swap against puts; puts with operation ids against puts without
#   watchers      puts into a region with 1,000 watchers (of one key, or of one range each) against none
#   feed          transactions with a change feed against none, and the feed's latency
#   expiry        scans of a region after 90 % of its keys expired, against one that never had them
#   versions      scans of keys with old versions, before and after GC
#   --against P   compare with the binary P, such as an older quorate, instead of etcd (raw only)
#   --parts L     parts to run (default "raw transactions cas ids watchers feed expiry versions"),
#                 or only "tls": TLS and a prefix role against plaintext, with 64 clients
#   --rounds N    rounds (default 3)
#   --seconds N   length of each measured run (default 10)
#   --slice-ms N  for a noisy machine: alternate the compared systems every N ms, and report only
#                 throughput. 100 works well; from about 300, paused clusters hold elections
#   --quick       one round of 3 seconds
#   --clients L   list of client counts (default "1 64 256")
#   --workloads L list of workloads (default "put get")
#   --keys N      number of keys, of 16 B each (default 100000)
#   --value-size N  bytes per value (default 256)
#   --sync-ms N   once the keys are loaded, delay every fsync of both systems by N ms
#   --etcd P      compare with the etcd binary P
#   --csv FILE    also write all runs to a CSV file
#   --plot FILE   also draw throughput against latency of the part raw as SVG
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
# shellcheck source=scripts/bench-etcd-lib.sh
. "$QUORATE_ROOT/scripts/bench-etcd-lib.sh"
# shellcheck source=scripts/bench-report-lib.sh
. "$QUORATE_ROOT/scripts/bench-report-lib.sh"

rounds=3 seconds=10 clients="1 64 256" workloads="put get" slice_ms="" csv="" against="" other=etcd
parts="raw transactions cas ids watchers feed expiry versions" keys=100000 value_size=256 regions=100
sync_ms="" etcd="" plot="" launcher=()
while [ $# -gt 0 ]; do
    needs_value "$1" $#
    case "$1" in
    --rounds) rounds="$2"; shift 2 ;;
    --seconds) seconds="$2"; shift 2 ;;
    --slice-ms) slice_ms="$2"; shift 2 ;;
    --quick) rounds=1 seconds=3; shift ;;
    --clients) clients="$2"; shift 2 ;;
    --workloads) workloads="$2"; shift 2 ;;
    --keys) keys="$2"; shift 2 ;;
    --value-size) value_size="$2"; shift 2 ;;
    --sync-ms) sync_ms="$2"; shift 2 ;;
    --etcd) etcd="$(realpath -- "$2")"; shift 2 ;;
    --csv) csv="$2"; shift 2 ;;
    --plot) plot="$(realpath -- "$2")"; shift 2 ;;
    --against) against="$(realpath -- "$2")" other=other parts=raw; shift 2 ;;
    --parts) parts="$2"; shift 2 ;;
    -h | --help) sed -n '2,28s/^# \{0,1\}//p' "$0"; exit 0 ;;
    *) fail "unknown argument $1: see --help" ;;
    esac
done
[[ "$slice_ms" =~ ^([1-9][0-9]{1,2})?$ ]] || fail "--slice-ms takes a number from 10 to 999"
[[ "$keys" =~ ^[1-9][0-9]{2,11}$ ]] || fail "--keys takes a number from 100"
[[ "$value_size" =~ ^[1-9][0-9]{0,6}$ ]] || fail "--value-size takes a number of bytes"
[[ "$sync_ms" =~ ^([1-9][0-9]{0,3})?$ ]] || fail "--sync-ms takes a number from 1 to 9999"
[ -z "$slice_ms" ] || [ -z "$sync_ms" ] || fail "--sync-ms excludes --slice-ms: delays would pass during pauses"
[ -z "$slice_ms" ] || [ -z "$plot" ] || fail "--plot excludes --slice-ms, which measures no latency"
[ "$parts" != tls ] || other=tls
for part in $parts; do
    case "$part/$other" in
    raw/* | tls/tls | transactions/etcd | cas/etcd | ids/etcd | watchers/etcd | feed/etcd | expiry/etcd | versions/etcd) ;;
    *) fail "part $part is unknown, cannot run against $other, or must run alone: see --help" ;;
    esac
done
wanted() { [[ " $parts " == *" $1 "* ]]; }
needs_etcd() { [ -z "$against" ] && { wanted raw || wanted transactions; }; }
[ -z "$plot" ] || wanted raw || fail "--plot needs the part raw"

set_up
[ -z "$plot" ] || command -v python3 >/dev/null || install_packages "Python" python3
[ -z "$against" ] || "$against" --version >/dev/null || fail "$against is not a quorate binary that runs on this machine"
if needs_etcd; then
    [ -n "$etcd" ] || build_etcd
    [ -n "$(etcd_version)" ] || fail "$etcd is not an etcd binary that runs on this machine"
fi
build
[ "$other" != tls ] || against="$QUORATE"

own_cluster bench
results="$work/results"
: >"$results"
other_pids=() quorate_pids=() generators=()
if [ -n "$sync_ms" ]; then
    build_slow_sync
    launcher=("$work/slow-sync" "$work/sync-ms")
fi

# On any exit, stop every process that this script started, by pid.
finish() {
    trap - EXIT INT TERM
    resume "${quorate_pids[@]}"
    resume "${other_pids[@]}"
    local pid
    for pid in "${generators[@]}"; do kill -KILL -- "-$pid" 2>/dev/null || true; done
    if [ -n "$against" ]; then
        [ ! -f "$work/other/cluster.toml" ] || "$against" down --force --data "$work/other" >/dev/null || true
    else
        for pid in "${other_pids[@]}"; do kill "$pid" 2>/dev/null || true; done
        for pid in "${other_pids[@]}"; do wait "$pid" 2>/dev/null || true; done
    fi
    end_own_cluster
}
pause() { [ $# -eq 0 ] || kill -STOP -- "$@" 2>/dev/null || true; }
resume() { [ $# -eq 0 ] || kill -CONT -- "$@" 2>/dev/null || true; }
trap finish EXIT

# Starts the binary $1 in the directory $2, with any further flags. Puts the pids into `started`.
start_cluster() {
    # Use default settings instead of the small regions of a local cluster.
    : >"$work/store-settings.toml"
    "${launcher[@]}" "$1" up --same-session --ephemeral --data "$2" --store-config "$work/store-settings.toml" "${@:3}" >&2
    mapfile -t started < <(sed -n 's/^pid = \([0-9]*\)$/\1/p' "$2/cluster.toml")
    [ "${#started[@]}" -eq 6 ] || fail "expected 6 processes in $2/cluster.toml"
}

bench_quorate() { "$QUORATE" bench --keys "$keys" --value-size "$value_size" "$@"; }
# All systems use the same load generator.
bench_other() { QUORATE_CLUSTER="$work/other" bench_quorate "$@"; }
bench_plain() { bench_quorate "$@"; }
# Measure without the admin role, which skips the key checks. Only the preparation needs it.
bench_tls() {
    local own="$work/other/certs/bench"
    [[ " $* " != *" --prepare "* ]] || own="$work/other/certs/admin"
    bench_other --tls-cert "$own.crt" --tls-key "$own.key" "$@"
}
bench_snapshots() { bench_quorate --target snapshots "$@"; }
bench_raw() { bench_quorate "$@"; }
bench_transactions() { bench_quorate --target transactions "$@"; }
bench_puts() { bench_quorate "$@"; }
bench_swaps() { bench_quorate "$@"; }
bench_with-ids() { bench_quorate "$@"; }
bench_without-ids() { bench_quorate --no-operation-ids "$@"; }
# Each uses separate keys, because a region keeps recording changes after a watch has ended.
bench_unwatched() { bench_quorate --prefix wa0 "$@"; }
bench_key-watchers() { bench_quorate --prefix wa1 --watchers 1000 --watch key "$@"; }
bench_share-watchers() { bench_quorate --prefix wa2 --watchers 1000 --watch share "$@"; }
bench_without-feed() { bench_transactions --prefix fe0 "$@"; }
bench_with-feed() { bench_transactions --prefix fe1 --watchers 1 --watch all "$@"; }
bench_never-expired() { keys=$((keys / 10)) bench_quorate --prefix ex0 "$@"; }
bench_collected() { keys=$((keys / 10)) bench_quorate --prefix ex1 "$@"; }

# Waits up to 60 s for a system to accept a write after a start or a pause.
wait_for() {
    local deadline=$((SECONDS + 60))
    until "bench_$1" --workload put --clients 3 --ops 3 --warm-up 0 --timeout 2 -o plain >"$work/probe" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "$1 does not accept writes: $(tail -n 1 "$work/probe")"
        sleep 0.2
    done
}

# Waits until the system $1 is ready to be measured.
settle() {
    if [[ "$1" != etcd* ]]; then
        "bench_$1" --balanced --prepare >/dev/null 2>&1 || fail "leaders did not balance"
    fi
    wait_for "$1"
}

# Generates the load of one run. $1: system, $2: workload, $3: clients, $4: seconds.
generate() {
    local asked="$2"
    # Compare-and-swap is reported under the put workload that it is compared with.
    [ "$1" != swaps ] || asked=cas
    "bench_$1" --workload "$asked" --clients "$3" --seconds "$4" --warm-up 1 \
        -o plain >"$work/$1.run" 2>"$work/$1.err" || fail "$1 $2 $3: $(tail -n 1 "$work/$1.err")"
}

# Pauses every cluster except that of the system $1.
alone() {
    case "$1" in
    etcd* | other | tls)
        pause "${quorate_pids[@]}"
        resume "${other_pids[@]}"
        ;;
    *)
        pause "${other_pids[@]}"
        resume "${quorate_pids[@]}"
        ;;
    esac
}

# Measures one run. $1: system, $2: workload, $3: clients.
run_cell() {
    alone "$1"
    settle "$1"
    generate "$@" "$seconds"
    record "$@" 1
}

# Runs all systems in alternating time slices, one generator at a time. $1: workload, $2: clients,
# then systems.
run_in_slices() {
    local systems=("${@:3}") system pid slice turn
    printf -v slice '0.%03d' "$slice_ms"
    resume "${quorate_pids[@]}" "${other_pids[@]}"
    for system in "${systems[@]}"; do settle "$system"; done
    # Give each generator its own process group.
    set -m
    for system in "${systems[@]}"; do
        generate "$system" "$1" "$2" "$(awk "BEGIN { print $seconds * ${#systems[@]} }")" &
        generators+=($!)
    done
    set +m
    pause "${generators[@]/#/-}"
    # A finished generator keeps its slices; otherwise the last one would get more than its share.
    while kill -0 "${generators[@]}" 2>/dev/null; do
        for turn in "${!systems[@]}"; do
            alone "${systems[turn]}"
            resume "-${generators[turn]}"
            sleep "$slice"
            pause "-${generators[turn]}"
        done
    done
    for pid in "${generators[@]}"; do wait "$pid"; done
    generators=()
    for system in "${systems[@]}"; do record "$system" "$1" "$2" "${#systems[@]}"; done
}

start_cluster "$QUORATE" "$QUORATE_CLUSTER"
quorate_pids=("${started[@]}")
say "loading $keys keys of 16 B with values of $value_size B into $regions regions"
bench_quorate --regions "$regions" --load --balanced --prepare
pause "${quorate_pids[@]}"
if wanted tls; then
    start_cluster "$QUORATE" "$work/other" --tls
    other_pids=("${started[@]}")
    say "loading the same keys into a cluster with TLS"
    bench_other --regions "$regions" --load --balanced --prepare
    "$QUORATE" cert client bench --dir "$work/other/certs" >&2
    QUORATE_CLUSTER="$work/other" "$QUORATE" role grant admin=admin bench=monitor bench=write:key >&2
elif [ -n "$against" ]; then
    start_cluster "$against" "$work/other"
    other_pids=("${started[@]}")
    say "loading the same keys into the cluster of $against"
    bench_other --regions "$regions" --load --balanced --prepare
elif needs_etcd; then
    start_etcd
    say "loading the same keys into etcd $(etcd_version)"
    bench_etcd --load --prepare
fi
[ -z "$sync_ms" ] || echo "$sync_ms" >"$work/sync-ms"

# Runs systems in sequence, reversed in every second round. $1: workload, $2: clients, then systems.
in_turns() {
    local order=cat system systems
    [ $((round % 2)) -eq 1 ] || order=tac
    mapfile -t systems < <(printf '%s\n' "${@:3}" | "$order")
    if [ -n "$slice_ms" ]; then
        run_in_slices "$1" "$2" "${systems[@]}"
    else
        for system in "${systems[@]}"; do run_cell "$system" "$1" "$2"; done
    fi
}

if wanted raw; then
    for round in $(seq "$rounds"); do
        for workload in $workloads; do
            systems=("$other" quorate)
            # Keep the comparison fair if the other binary predates operation ids.
            [ "$other/$workload" != other/put ] || systems+=(without-ids)
            for count in $clients; do in_turns "$workload" "$count" "${systems[@]}"; done
        done
    done
fi

if wanted tls; then
    for round in $(seq "$rounds"); do
        for workload in $workloads; do in_turns "$workload" 64 plain tls; done
    done
fi

ours_alone() {
    pause "${other_pids[@]}"
    resume "${quorate_pids[@]}"
    wait_for transactions
    # These parts compare single regions, which must stay whole.
    "$QUORATE" settings set hot.split_load=0 >/dev/null
}

if wanted transactions; then
    ours_alone
    say "loading the same keys with transactions, into separate regions"
    bench_transactions --regions "$regions" --load --balanced --prepare
    for round in $(seq "$rounds"); do
        in_turns put 64 raw transactions etcd-transactions
        in_turns get 64 raw snapshots transactions etcd-transactions
    done
fi

if wanted cas; then
    # No time slices: compare-and-swap fails if another generator writes the same keys.
    for round in $(seq "$rounds"); do slice_ms="" in_turns put 64 puts swaps; done
fi

if wanted ids; then
    for round in $(seq "$rounds"); do in_turns put 64 without-ids with-ids; done
fi

# Splits regions at the given keys.
split_at() {
    ours_alone
    "$QUORATE" region split "$@" >/dev/null
}

if wanted watchers; then
    split_at wa0 wa1 wa2 wa3
    say "loading the same keys into three more regions"
    for system in unwatched key-watchers share-watchers; do "bench_$system" --load --prepare; done
    for round in $(seq "$rounds"); do
        for count in 1 64; do in_turns put "$count" key-watchers unwatched share-watchers; done
    done
fi

if wanted feed; then
    ours_alone
    say "loading the same keys with transactions, into $((2 * regions)) more regions"
    for system in without-feed with-feed; do "bench_$system" --regions "$regions" --load --balanced --prepare; done
    for round in $(seq "$rounds"); do in_turns put 64 without-feed with-feed; done
    feed_latency="$(keys=$((keys / 20)) bench_with-feed --workload put --rate 1000 --seconds "$seconds" -o plain |
        awk -F'\t' '$1 == "delivery_latency_us" { print $2 }')"
fi

# Prints the highest number of expired keys that any replica has removed.
expired_keys() {
    local address
    sed -n 's/^status_address = "\(.*\)"$/\1/p' "$QUORATE_CLUSTER/cluster.toml" | while read -r address; do
        page "$address" /metrics
    done | awk '/^quorate_store_expired_keys_total/ && $NF > most { most = $NF } END { printf "%d", most }'
}

if wanted expiry; then
    split_at ex0 ex1 ex2
    say "loading $((keys / 10)) keys into two more regions; in one of them, nine expiring keys follow each key"
    bench_never-expired --load --prepare
    bench_collected --load --expiring 9 --prepare
    deadline=$((SECONDS + 300))
    until [ "$(expired_keys)" -ge $((keys * 9 / 10)) ]; do
        [ "$SECONDS" -lt "$deadline" ] || fail "no replica collected more than $(expired_keys) expired keys"
        sleep 0.5
    done
    for round in $(seq "$rounds"); do in_turns scan 16 never-expired collected; done
fi

scans_per_second() {
    bench_transactions --workload scan --clients 16 --seconds "$seconds" --warm-up 1 \
        -o plain | awk -F'\t' '$1 == "operations_per_second" { print $2 }'
}
collected_ms() { "$QUORATE" status -o json | sed -n 's/.*"collected_ms": *\([0-9]*\).*/\1/p'; }

if wanted versions; then
    old_versions=100 keys=5000
    ours_alone
    say "writing $keys keys $old_versions times"
    bench_transactions --load --versions "$old_versions" --prepare
    written_ms="$(date +%s%3N)"
    scans_before="$(scans_per_second)"
    "$QUORATE" settings set gc.retention_ms=5000 >&2
    deadline=$((SECONDS + 300))
    until [ "$(collected_ms)" -gt "$written_ms" ]; do
        [ "$SECONDS" -lt "$deadline" ] || fail "GC has not removed the old versions: see 'quorate status'"
        sleep 0.5
    done
    "$QUORATE" settings set gc.retention_ms=3600000 >&2
    scans_after="$(scans_per_second)"
fi

[ -z "$csv" ] || write_csv "$csv"
[ -z "$plot" ] || write_plot "$plot"
if wanted raw; then ratios quorate "$other"; fi
if [ "$other" = other ] && [[ " $workloads " == *" put "* ]]; then ratios without-ids other; fi
if wanted transactions; then
    ratios snapshots raw
    ratios transactions raw
    ratios transactions etcd-transactions
fi
if wanted tls; then ratios tls plain; fi
if wanted cas; then ratios swaps puts; fi
if wanted ids; then ratios with-ids without-ids; fi
if wanted watchers; then
    ratios key-watchers unwatched
    ratios share-watchers unwatched
fi
if wanted feed; then
    ratios with-feed without-feed
    echo "µs from the start of a transaction to its event, at 1,000/s in 5 of $regions regions: $feed_latency"
fi
if wanted expiry; then ratios collected never-expired; fi
if wanted versions; then
    echo "scans of 100 keys, with $old_versions versions each: $scans_before/s; after GC: $scans_after/s"
fi
