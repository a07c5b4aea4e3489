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
# shellcheck source=scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

mib=1024 replicas=3 rounds=3 slices=1 rate=500 mib_per_sec=32 value_size=1008 port=
cpu_percent=
while [ $# -gt 0 ]; do
    case "$1" in
    -h | --help) sed -n '2,13s/^# \{0,1\}//p' "$0"; exit 0 ;;
    --mib | --replicas | --rounds | --slices | --rate | --mib-per-sec | --cpu-percent | --value-size | --port)
        needs_value "$1" $#
        [[ "$2" =~ ^[1-9][0-9]*$ ]] || fail "$1 takes a number above 0"
        name="${1#--}"
        printf -v "${name//-/_}" %s "$2"
        shift 2
        ;;
    *) fail "unknown argument $1: see --help" ;;
    esac
done
[[ "$replicas" == [13] ]] || fail "--replicas takes 1 or 3"
[ -n "${QUORATE_PROGRAM:-}" ] || set_up
build
own_cluster backup-impact
backup=
trap '[ -z "$backup" ] || kill -KILL "$backup" 2>/dev/null || true; end_own_cluster' EXIT
export LC_ALL=C

calc() { awk "BEGIN { printf \"%.2f\", $1 }"; }
# Prints the first number named $1 in the JSON on stdin.
field() { grep -oE "\"$1\": ?[0-9.]+" | sed -n '1s/.*: *//p'; }
# Starts a cluster with $1 stores.
up() {
    # Use the default region size instead of the small regions of a local cluster.
    printf '[split]\nregion_bytes = %d\nregion_keys = 960000\n' $((96 << 20)) >"$work/store.toml"
    "$QUORATE" up --placements 1 --stores "$1" --store-config "$work/store.toml" \
        ${port:+--placement-port "$port" --store-port $((port + 50))} >/dev/null
}
median() { printf '%s\n' "$@" | sort -n | sed -n "$(($# / 2 + 1))p"; }
# Size the windows so that all of them fit within the backup.
window="$(calc "$mib / $mib_per_sec / $slices")"
p99() {
    "$QUORATE" bench --reads 0 --prefix writer --keys 1000 --rate "$rate" --warm-up 0 \
        --seconds "$window" -o json | field p99
}

up "$replicas"
"$QUORATE" bench --keys $(((mib << 20) / (value_size + 16))) --value-size "$value_size" \
    --regions $((mib / 48 + 1)) --load --prepare --timeout 60 >/dev/null
# Let the load's compactions finish; they would inflate the first round's baseline.
for _ in $(seq "$slices"); do p99 >/dev/null; done
ratios=()
for round in $(seq "$rounds"); do
    rm -rf "$work/backups"
    sync -f "$work"
    without=("$(p99)")
    "$QUORATE" backup create "$work/backups" --mib-per-sec "$mib_per_sec" \
        ${cpu_percent:+--cpu-percent "$cpu_percent"} >/dev/null &
    backup=$!
    during=("$(p99)")
    # Starting the writers takes time too, so the backup may finish before the last window.
    while [ "${#during[@]}" -lt "$slices" ] && kill -STOP "$backup" 2>/dev/null; do
        without+=("$(p99)")
        kill -CONT "$backup" 2>/dev/null || true
        during+=("$(p99)")
    done
    # Sample the progress now, because the backup speeds up without writers.
    read_bytes="$("$QUORATE" backup list "$work/backups" -o json | field bytes)" || read_bytes=$((mib << 20))
    wait "$backup"
    backup=
    ratios+=("$(calc "$(median "${during[@]}") / $(median "${without[@]}")")")
    pace=" at about $(calc "$read_bytes / 1048576 / ($window * ${#during[@]})") MiB/s"
    [ "$slices" -eq 1 ] || pace+=" (${#during[@]} windows each)"
    echo "round $round: p99 $(median "${without[@]}") µs without, $(median "${during[@]}") µs" \
        "during a backup$pace: ${ratios[-1]} times"
done
echo "writers' p99, median: $(median "${ratios[@]}") times"

# Measures a restore into $1 stores.
restore() {
    local begun disk speed
    "$QUORATE" down --force >/dev/null
    rm -rf "$QUORATE_CLUSTER"
    sync -f "$work"
    begun="$EPOCHREALTIME"
    dd if=/dev/zero of="$work/disk" bs=1M count="$mib" conv=fdatasync status=none
    disk="$(calc "$mib / ($EPOCHREALTIME - $begun)")"
    rm "$work/disk"
    sync -f "$work"
    up "$1"
    "$QUORATE" backup restore "$work/backups" latest -o json >"$work/restored"
    speed="$(calc "$(field bytes <"$work/restored") / 1048576 / $(field seconds <"$work/restored")")"
    share="$(calc "$1 * $speed / $disk")"
    echo "restore into $1: $speed MiB/s; disk: $disk MiB/s; all replicas together, $share of the disk's speed"
}
for stores in $(printf '%s\n' 1 "$replicas" | uniq); do
    ratios=()
    for _ in $(seq "$rounds"); do
        restore "$stores"
        ratios+=("$share")
    done
    echo "restore into $stores, median: $(median "${ratios[@]}") of the disk's speed"
done
