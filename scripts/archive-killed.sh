#!/usr/bin/env bash
# Archives a killed cluster of a release, in which a store and a placement member lag. On opening,
# those two apply entries that the others have applied with that release.
#
#   scripts/archive-killed.sh PROGRAM PORT tests/released/COMMIT-killed.tar.gz
#
# PROGRAM is the release's binary. The cluster uses 60 ports from PORT, which no other archive may have.
# tests/process/released/killed.rs checks the data that is written here.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

[ "${1:-}" != --help ] || { sed -n '2,8s/^# \{0,1\}//p' "$0" && exit; }
[ $# -eq 3 ] || fail "needs three arguments: see --help"
program="$(realpath "$1")"
port="$2"
archive="$(realpath "$3")"
work="$(mktemp -d)"
cd "$work"
export QUORATE_CLUSTER="$work/old" XDG_STATE_HOME="$work/state"
declare -A pids
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$work"' EXIT

q() { "$program" "$@"; }

# Repeats a command until it succeeds, and leaves its output in the file `awaited`.
await() {
    local deadline=$((SECONDS + 30))
    until "$@" >awaited 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "timed out: $*: $(cat awaited)"
        sleep 0.1
    done
}

# Prints the lines of a command's output that match a pattern, and fails if there are none.
shows() { grep -E "$1" <(q "${@:2}" -o plain); }

# Prints the first column of the matching row.
id_of() { shows "$@" | cut -f1; }

region_from() { id_of "^r[0-9]+	$1	" region list; }

# Starts a process beside those of `up`. $1: its role and number, $2: its port.
start() {
    "$program" "${1%-*}" --listen="127.0.0.1:$2" --status-address="127.0.0.1:$(($2 + 1))" \
        --data="old/$1" --join="127.0.0.1:$port" --tls-ca=old/certs/ca.crt \
        --tls-cert=old/certs/node.crt --tls-key=old/certs/node.key 2>>"old/logs/$1.log" &
    pids[$1]=$!
    disown
}

is_gone() { ! ps -o state= -p "$1" | grep -v Z; }

kill_process() {
    kill -9 "${pids[$1]}"
    await is_gone "${pids[$1]}"
    unset "pids[$1]"
}

found_cluster() {
    q up --data old --tls --placement-port "$port" --store-port $((port + 30))
    for name in placement-{1,2,3} store-{1,2,3}; do
        read -r "pids[$name]"
    done < <(sed -n 's/^pid = //p' old/cluster.toml)
    version="$(shows '^cluster_version' settings list | cut -f2)"
    first_store="$(id_of ":$((port + 30))	" store list)"
}

# Names every setting, because a change is validated when it is applied.
change_settings() {
    local settings
    mapfile -t settings < <(q settings list -o plain |
        awk -F '\t' '$1 != "cluster_version" && $2 ~ /^[0-9a-z,]+$/ { print $1 "=" $2 }')
    q settings set "${settings[@]}"
    q settings set merge.enabled=off merge.min_age_ms=7200000 \
        schedule.paused=balance-leader,balance-region,hot-region
    q settings set 'placement.rules=3 voters from "rule/" to "rule0"'
}

change_members() {
    start placement-4 $((port + 2))
    await shows Pairing member list placement
    local member
    member="$(cut -f1 awaited)"
    kill_process placement-4
    start placement-4 $((port + 4))
    await shows ":$((port + 4))" status
    q member remove "$member"

    # A store takes the address of another one, which is recorded differently from version 14 on.
    start store-4 $((port + 6))
    await shows ":$((port + 6))	up" store list
    q store remove "$(id_of ":$((port + 6))	" store list)" --watch
    for name in placement-4 store-4; do
        kill_process $name 2>/dev/null || true
    done
    for listen in $((port + 6)) $((port + 40)); do
        kill_process store-2
        start store-2 $listen
        await shows ":$listen	up" store list
    done
    rm -r old/{placement,store}-4
}

# Runs a change whose exit code is 2 because the killed store does not confirm it.
unconfirmed() { q "$@" || [ $? -eq 2 ]; }

change_access() {
    unconfirmed role grant admin=admin shop=write:shop/ shop=read:news/
    unconfirmed role revoke shop=read:news/
    [ "$version" -ge 11 ] || return 0
    for name in kept removed; do
        q keyspace create $name
        unconfirmed role grant $name=write --keyspace $name
    done
    q kv put 'r\x00\x00\x02key' value
    unconfirmed keyspace remove removed --yes
    # Later versions refuse a grant in a removed keyspace.
    [ "$version" -ge 13 ] || unconfirmed role grant 'stale=read:r\x00\x00\x02'
    [ "$version" -ge 18 ] || return 0
    echo test-only | q password set shop --file -
    q quota set shop/ --size 1MB
    q quota set gone/ --size 1MB
    q quota remove gone/
}

# Kills store-3 in the middle of a merge, which needs every replica in order to begin.
merge_and_kill_store() {
    seq 0 599 | awk '{ printf "key/%04d\tvalue %d\n", $1, $1 }' | q kv import -
    q region split key/0200 key/0400 key/0500
    for key in key/0250 key/0450; do
        q kv watch $key --limit 0
        q kv put $key "value ${key#key/0}"
    done
    local source target merge
    source="$(region_from key/0400)"
    target="$(region_from key/0200)"
    for region in "$source" "$target"; do
        await q region transfer-leader "$region" "$first_store"
    done
    await begin_merge "$source" "$target"
    kill_process store-3
    kill -CONT "${pids[store-2]}"
    wait "$merge"
}

# Pauses store-2, and starts a merge of $1 into $2 as the process `merge`. The merge cannot commit
# until store-2 has its first entry, which raises the version by 65,536. Fails if the leader notices
# the pause first, because it then refuses the merge.
begin_merge() {
    kill -STOP "${pids[store-2]}"
    q region merge "$1" --into "$2" &
    merge=$!
    until shows "^$1	.*	[0-9]+\.655[0-9]{2}	" region list; do
        if is_gone $merge; then
            kill -CONT "${pids[store-2]}"
            return 1
        fi
        sleep 0.1
    done
}

write_raw_keys() {
    # Version 9 also records the changes of the key between the two watched ones.
    q kv watch watched/a --limit 0
    q kv watch watched/z --limit 0
    for key in watched/{a,m,z} late deleted range/{1,2}; do
        q kv put "$key" before
    done
    q kv delete deleted
    q kv put lease held --ttl 18250d
    q kv put watched/a expiring --ttl 1s
    q kv cas lock ada --absent
    q kv cas lock bob --expect ada
    q kv cas lock eve --expect ada || [ $? -eq 4 ]
    q kv incr visits 40
    q kv incr visits 2 --operation once
    q kv incr visits 2 --operation once
    head -c 100000 /dev/zero | tr '\0' v >large
    q kv put large --file large
    q region split key/0300 watched/n
    q kv put watched/z after
    [ "$version" -ge 12 ] || return 0
    q kv delete-range --prefix range/ --yes
}

write_transactions() {
    q bench --target transactions --keys 20 --load --prepare
    [ "$version" -ge 12 ] || return 0
    q kv watch --txn --limit 0
    for key in account cart/{1,2}; do
        q kv put --txn "$key" first
    done
    q kv put --txn account before
    q kv delete-range --txn --prefix cart/ --yes
}

# Calls the gateway's JSON API. $1: the path, $2: the request.
etcd() {
    curl -fsS --cacert old/certs/ca.crt --cert old/certs/admin.crt --key old/certs/admin.key \
        "https://127.0.0.1:$((port + 8))/v3/$1" -d "$2"
}

write_etcds_keys() {
    [ "$version" -ge 15 ] || return 0
    "$program" etcd serve --listen="127.0.0.1:$((port + 8))" --placement="127.0.0.1:$port" \
        --tls-ca=old/certs/ca.crt --tls-cert=old/certs/node.crt --tls-key=old/certs/node.key \
        2>>old/logs/etcd.log &
    pids[etcd]=$!
    disown
    await etcd lease/grant '{"ID": 7, "TTL": 1500000000}'
    # In base64, the keys are `config` and `leased`, and the values are `one` and `two`.
    etcd kv/put '{"key": "Y29uZmln", "value": "b25l"}'
    etcd kv/put '{"key": "Y29uZmln", "value": "dHdv"}'
    etcd kv/put '{"key": "bGVhc2Vk", "value": "b25l", "lease": 7}'
}

# The operator of a split by load has an encoding of its own.
split_by_load() {
    [ "$version" -ge 11 ] || return 0
    q settings set hot.split_load=1 hot.split_after_ms=1000
    local bench=(bench --keys 100 --value-size 8 --clients 4)
    q "${bench[@]}" --load --prepare
    "$program" "${bench[@]}" --workload get --seconds 60 &
    pids[bench]=$!
    disown
    await shows '	load-split	' events
    kill_process bench
    q settings reset hot.split_load
}

collect_old_versions() {
    local now_ms=$((EPOCHSECONDS * 1000 + 1000))
    q settings set gc.retention_ms=1000
    await has_collected $now_ms
    q settings set gc.retention_ms=31536000000
}

has_collected() {
    [ "$(q status -o json | sed -n 's/.*"collected_ms": *\([0-9]*\).*/\1/p')" -ge "$1" ]
}

# Saves the position of a watch with the flags $2 as `positions/$1`, and then writes its key.
save_position() {
    q kv watch followed --limit 0 "${@:2}" 2>&1 | awk 'END { print $NF }' >"old/positions/$1"
    q kv put followed "$1" "${@:2}"
}

save_positions() {
    mkdir old/positions
    save_position watch
    [ "$version" -lt 12 ] || save_position feed --txn
}

found_cluster
await q placement transfer-leader 1
kill_process placement-3
change_settings
change_members
split_by_load
merge_and_kill_store
change_access
write_raw_keys
write_transactions
write_etcds_keys
collect_old_versions
save_positions
for name in "${!pids[@]}"; do
    kill_process "$name"
done

# Certificates would expire, and `up` creates new ones.
rm -r old/{logs,lock,certs} old/*/db/{LOG*,LOCK}
sed -i '/^\[member.process\]/,/^$/d' old/cluster.toml
tar -C old --owner=0 --group=0 --numeric-owner -czf "$archive" .
