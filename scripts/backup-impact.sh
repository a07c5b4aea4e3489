#!/usr/bin/env bash
# Writers' p99 during a full backup against without one; then the rate of its restore against the
# disk's synced sequential speed. Short: --mib 192 --rounds 2.
#   --mib N          data (default 1024)
#   --replicas N     1 or 3, on as many stores, which share the one disk (default 3)
#   --rounds N       rounds of writers without and with a backup (default 3)
#   --rate N         writes a second (default 500)
#   --mib-per-sec N  the backup's limit (default 32, as the command's)
#   --value-size N   bytes of a value (default 1008)
#   --port N         the first of 100 ports (default: those of quorate up)
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

mib=1024 replicas=3 rounds=3 rate=500 mib_per_sec=32 value_size=1008 port=
while [ $# -gt 0 ]; do
    case "$1" in
    -h | --help) sed -n '2,10s/^# \{0,1\}//p' "$0"; exit 0 ;;
    --mib | --replicas | --rounds | --rate | --mib-per-sec | --value-size | --port)
        needs_value "$1" $#
        [[ "$2" =~ ^[1-9][0-9]*$ ]] || fail "$1 takes a number above 0"
        name="${1#--}"
        printf -v "${name//-/_}" %s "$2"
        shift 2
        ;;
    *) fail "there is no option $1; see --help" ;;
    esac
done
[[ "$replicas" == [13] ]] || fail "--replicas takes 1 or 3"
[ -n "${QUORATE_PROGRAM:-}" ] || set_up
build
own_cluster backup-impact
backup=
trap '[ -z "$backup" ] || kill "$backup" 2>/dev/null || true; end_own_cluster' EXIT
export LC_ALL=C

calc() { awk "BEGIN { printf \"%.2f\", $1 }"; }
# The first number called $1 in the JSON on stdin.
field() { grep -oE "\"$1\": ?[0-9.]+" | sed -n '1s/.*: *//p'; }
up() {
    # Regions of the stores' own default size, not the small ones of a local cluster.
    printf '[split]\nregion_bytes = %d\nregion_keys = 960000\n' $((96 << 20)) >"$work/store.toml"
    "$QUORATE" up --placements 1 --stores "$replicas" --store-config "$work/store.toml" \
        ${port:+--placement-port "$port" --store-port $((port + 50))} >/dev/null
}
# For as long as the backup takes at least, so that all of the window lies within it.
p99() {
    "$QUORATE" bench --reads 0 --prefix writer --keys 1000 --rate "$rate" --warm-up 0 \
        --seconds "$(calc "$mib / $mib_per_sec")" -o json | field p99
}

up
"$QUORATE" bench --keys $(((mib << 20) / (value_size + 16))) --value-size "$value_size" \
    --regions $((mib / 48 + 1)) --load --prepare --timeout 60 >/dev/null
# What the load left to compact would flatter the first round.
p99 >/dev/null
for round in $(seq "$rounds"); do
    rm -rf "$work/backups"
    sync -f "$work"
    without="$(p99)"
    "$QUORATE" backup create "$work/backups" --mib-per-sec "$mib_per_sec" -o json >"$work/created" &
    backup=$!
    during="$(p99)"
    wait "$backup"
    backup=
    ratio="$(calc "$during / $without")"
    echo "$ratio" >>"$work/ratios"
    echo "round $round: p99 $without µs without, $during µs during a backup" \
        "at $(calc "$mib / $(field seconds <"$work/created")") MiB/s: $ratio times"
done
echo "writers' p99, median: $(sort -n "$work/ratios" | sed -n "$((rounds / 2 + 1))p") times"

"$QUORATE" down --force >/dev/null
rm -rf "$QUORATE_CLUSTER"
sync -f "$work"
begun="$EPOCHREALTIME"
dd if=/dev/zero of="$work/disk" bs=1M count="$mib" conv=fdatasync status=none
disk="$(calc "$mib / ($EPOCHREALTIME - $begun)")"
rm "$work/disk"
up
"$QUORATE" backup restore "$work/backups" latest -o json >"$work/restored"
restore="$(calc "$(field bytes <"$work/restored") / 1048576 / $(field seconds <"$work/restored")")"
echo "restore: $restore MiB/s; disk: $disk MiB/s; $(calc "$restore / $disk") of the disk's speed," \
    "$(calc "$replicas * $restore / $disk") with every replica counted"
