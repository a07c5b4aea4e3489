#!/usr/bin/env bash
# This cluster against etcd: 3 stores (and 3 placement members) against 3 etcd nodes, on this
# machine, from this session, on the same disk, driven by one load generator. Every write is synced
# on a majority in both. Rounds are interleaved, and the system that is not measured is stopped.
# Prints, for each cell, the ratio of the rates (quorate / etcd): minimum, median, maximum. Then the same
# for transactions of one key, with 64 clients: against raw reads and writes, and against etcd's. Then
# compare-and-swap against puts; puts with operation ids against those without; puts into one region
# with 1,000 watchers (of one key each; of a share each) against none; scans of a region whose keys
# were 90 % expired and collected against one that never had those. At last, scans of keys that have
# old versions, before and after those are collected.
#   --against P   instead of etcd a cluster of this other program, such as an older quorate (raw only)
#   --parts L     list of those parts (default "raw transactions cas ids watchers expiry versions")
#                 or "tls", alone: with TLS and a role for a prefix against without, at 64 clients
#   --rounds N    rounds (default 3)
#   --seconds N   length of each measured run (default 10)
#   --slice-ms N  for a machine whose speed wavers: the systems of a cell take turns every N ms
#                 (100 is good; from some 300 on, stopped clusters hold elections). Gives rates alone
#   --quick       one round of 3 seconds
#   --clients L   list of client counts (default "1 64 256")
#   --workloads L list of workloads (default "put get")
#   --csv FILE    also write every run as a line
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
# shellcheck source=scripts/bench-etcd-lib.sh
. "$QUORATE_ROOT/scripts/bench-etcd-lib.sh"
# shellcheck source=scripts/bench-report-lib.sh
. "$QUORATE_ROOT/scripts/bench-report-lib.sh"

rounds=3 seconds=10 clients="1 64 256" workloads="put get" slice_ms="" csv="" against="" other=etcd
parts="raw transactions cas ids watchers expiry versions" keys=100000 value_size=256 regions=100
while [ $# -gt 0 ]; do
    needs_value "$1" $#
    case "$1" in
    --rounds) rounds="$2"; shift 2 ;;
    --seconds) seconds="$2"; shift 2 ;;
    --slice-ms) slice_ms="$2"; shift 2 ;;
    --quick) rounds=1 seconds=3; shift ;;
    --clients) clients="$2"; shift 2 ;;
    --workloads) workloads="$2"; shift 2 ;;
    --csv) csv="$2"; shift 2 ;;
    --against) against="$(realpath -- "$2")" other=other parts=raw; shift 2 ;;
    --parts) parts="$2"; shift 2 ;;
    -h | --help) sed -n '2,21s/^# \{0,1\}//p' "$0"; exit 0 ;;
    *) fail "unknown argument $1: see --help" ;;
    esac
done
[[ "$slice_ms" =~ ^([1-9][0-9]{1,2})?$ ]] || fail "--slice-ms takes a number from 10 to 999"
[ "$parts" != tls ] || other=tls
for part in $parts; do
    case "$part/$other" in
    raw/* | tls/tls | transactions/etcd | cas/etcd | ids/etcd | watchers/etcd | expiry/etcd | versions/etcd) ;;
    *) fail "no part $part against $other, or not beside others: see --help" ;;
    esac
done
wanted() { [[ " $parts " == *" $1 "* ]]; }
needs_etcd() { [ -z "$against" ] && { wanted raw || wanted transactions; }; }

set_up
[ -z "$against" ] || "$against" --version >/dev/null || fail "$against is no quorate that runs here"
if needs_etcd && ! command -v etcd >/dev/null; then
    fetch_etcd
fi
build
[ "$other" != tls ] || against="$QUORATE"

own_cluster bench
results="$work/results"
: >"$results"
other_pids=() quorate_pids=() generators=()

# Everything that was started ends here, by pid, whatever happened.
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

# The cluster of program $1 in folder $2, with further flags; its processes are in `started`.
start_cluster() {
    # Default settings: no small regions as for a first look.
    : >"$work/store-settings.toml"
    "$1" up --same-session --ephemeral --data "$2" --store-config "$work/store-settings.toml" "${@:3}" >&2
    mapfile -t started < <(sed -n 's/^pid = \([0-9]*\)$/\1/p' "$2/cluster.toml")
    [ "${#started[@]}" -eq 6 ] || fail "expected 6 processes in $2/cluster.toml"
}

bench_quorate() { "$QUORATE" bench --keys "$keys" --value-size "$value_size" "$@"; }
# The same load generator for both.
bench_other() { QUORATE_CLUSTER="$work/other" bench_quorate "$@"; }
bench_plain() { bench_quorate "$@"; }
# Not as an administrator, whose keys are not checked; only preparing takes one.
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
# Each on keys of its own: a region goes on recording the changes of what was watched once.
bench_unwatched() { bench_quorate --prefix wa0 "$@"; }
bench_key-watchers() { bench_quorate --prefix wa1 --watchers 1000 --watch key "$@"; }
bench_share-watchers() { bench_quorate --prefix wa2 --watchers 1000 --watch share "$@"; }
bench_never-expired() { keys=$((keys / 10)) bench_quorate --prefix ex0 "$@"; }
bench_collected() { keys=$((keys / 10)) bench_quorate --prefix ex1 "$@"; }

# Until a system serves a write again (after a start or a pause), at most 60 s.
wait_for() {
    local deadline=$((SECONDS + 60))
    until "bench_$1" --workload put --clients 3 --ops 3 --warm-up 0 --timeout 2 -o plain >"$work/probe" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "$1 does not serve: $(tail -n 1 "$work/probe")"
        sleep 0.2
    done
}

# Until system $1 can be measured.
settle() {
    if [[ "$1" != etcd* ]]; then
        "bench_$1" --balanced --prepare >/dev/null 2>&1 || fail "leaders do not spread"
    fi
    wait_for "$1"
}

# The load of one run: $1 system, $2 workload, $3 clients, $4 seconds.
generate() {
    local asked="$2"
    # Swaps stand in the cell of the puts that they are compared with.
    [ "$1" != swaps ] || asked=cas
    "bench_$1" --workload "$asked" --clients "$3" --seconds "$4" --warm-up 1 \
        -o plain >"$work/$1.run" 2>"$work/$1.err" || fail "$1 $2 $3: $(tail -n 1 "$work/$1.err")"
}

# Only the cluster of system $1 goes on.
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

# One run: $1 system, $2 workload, $3 clients.
run_cell() {
    alone "$1"
    settle "$1"
    generate "$@" "$seconds"
    record "$@" 1
}

# One run of each system, all at once, but only one generator goes at a time. $1: workload, $2: clients,
# then systems.
run_in_slices() {
    local systems=("${@:3}") system pid slice turn
    printf -v slice '0.%03d' "$slice_ms"
    resume "${quorate_pids[@]}" "${other_pids[@]}"
    for system in "${systems[@]}"; do settle "$system"; done
    # A process group for each.
    set -m
    for system in "${systems[@]}"; do
        generate "$system" "$1" "$2" "$(awk "BEGIN { print $seconds * ${#systems[@]} }")" &
        generators+=($!)
    done
    set +m
    pause "${generators[@]/#/-}"
    # One that has ended keeps its turns, or the last would have more than its share.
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
    say "loading the same into a cluster with TLS"
    bench_other --regions "$regions" --load --balanced --prepare
    "$QUORATE" cert client bench --dir "$work/other/certs" >&2
    QUORATE_CLUSTER="$work/other" "$QUORATE" role grant admin=admin bench=monitor bench=write:key >&2
elif [ -n "$against" ]; then
    start_cluster "$against" "$work/other"
    other_pids=("${started[@]}")
    say "loading the same into the cluster of $against"
    bench_other --regions "$regions" --load --balanced --prepare
elif needs_etcd; then
    start_etcd
    say "loading the same into etcd ($(etcd --version | head -n 1))"
    bench_etcd --load --prepare
fi

# Runs systems one after the other, every second round backwards. $1: workload, $2: clients, then systems.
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
            # Like with like, where the other program is from before operation ids.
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
}

if wanted transactions; then
    ours_alone
    say "loading the same by transactions, into as many regions of their own"
    bench_transactions --regions "$regions" --load --balanced --prepare
    for round in $(seq "$rounds"); do
        in_turns put 64 raw transactions etcd-transactions
        in_turns get 64 raw snapshots transactions etcd-transactions
    done
fi

if wanted cas; then
    # Never in slices: swaps fail where somebody else writes their keys.
    for round in $(seq "$rounds"); do slice_ms="" in_turns put 64 puts swaps; done
fi

if wanted ids; then
    for round in $(seq "$rounds"); do in_turns put 64 without-ids with-ids; done
fi

# Regions that begin at these keys.
split_at() {
    ours_alone
    "$QUORATE" region split "$@" >/dev/null
}

if wanted watchers; then
    split_at wa0 wa1 wa2 wa3
    say "loading the same into three more regions"
    for system in unwatched key-watchers share-watchers; do "bench_$system" --load --prepare; done
    for round in $(seq "$rounds"); do
        for count in 1 64; do in_turns put "$count" key-watchers unwatched share-watchers; done
    done
fi

# Expired keys that the replica which is furthest has collected.
expired_keys() {
    local address
    sed -n 's/^status_address = "\(.*\)"$/\1/p' "$QUORATE_CLUSTER/cluster.toml" | while read -r address; do
        page "$address" /metrics
    done | awk '/^quorate_store_expired_keys_total/ && $NF > most { most = $NF } END { printf "%d", most }'
}

if wanted expiry; then
    split_at ex0 ex1 ex2
    say "loading $((keys / 10)) keys into two more regions; in one, nine that expire lie behind each"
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
        [ "$SECONDS" -lt "$deadline" ] || fail "old versions are not collected: see 'quorate status'"
        sleep 0.5
    done
    "$QUORATE" settings set gc.retention_ms=3600000 >&2
    scans_after="$(scans_per_second)"
fi

[ -z "$csv" ] || write_csv "$csv"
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
if wanted expiry; then ratios collected never-expired; fi
if wanted versions; then
    echo "scans of 100 keys, with $old_versions versions each: $scans_before/s; once they are collected: $scans_after/s"
fi
