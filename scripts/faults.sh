#!/usr/bin/env bash
# Injects faults into a cluster under load from the SDK and client-go, and prints the longest gap
# between successes for each kind of operation. Passes (exit code 0) if they all succeed while each
# fault lasts, and the histories are correct. Needs Linux and root, or sudo. It works in network and
# mount namespaces of its own, and does not change the machine's network or clock.
#
#   scripts/faults.sh [OPTION...] [FAULT...]      default: the standard faults on every cluster size
#
#   --quick         a few faults on 3 hosts
#   --hosts N       only 3 or 5 hosts (default with FAULT: 3)
#   --replicas N    replicas and placement members: 3 (default), or 5 on 5 hosts
#   --seconds N     a fault lasts this long, and then until every operation has succeeded (default 3)
#   --timeout N     seconds to wait for that (default 60)
#   --gateways      load etcd's API instead: host N also runs gateway gN (together: gateways), one is
#                   killed at each fault, and the regions of their keys split and merge
#   --against-etcd  measure etcd's writes instead; by default after power loss and isolation
#   --etcd FILE     the same with this etcd binary, instead of building one
#
# Host N (hN) runs store sN and placement member pN. When a fault begins, p1 leads placement and
# every store leads regions. A and B are such names, c (the clients), stores, members, all,
# a list such as h1+h4, or rest (all servers but the other side). Commas combine faults.
#
#   cut:A:B     all packets are lost                power:A   silent power cut; unsynced pages are lost
#   drop:A:B    packets from A to B are lost        tear:A    the same, but any part of them survives
#   block:A:B   connections that A opens to B fail  kill:A    kill -9
#   mtu:A:B     packets over 1400 bytes are lost    pause:A   SIGSTOP
#   loss:A:B    20 % of the packets are lost        ahead:A   the clock is 8 hours ahead
#   flap:A:B    three short cuts, then cut:A:B      behind:A  the clock is 8 hours behind
#   none        the baseline
#
# QUORATE_PROGRAM names the program to test. QUORATE_KEEP=1 keeps the logs. QUORATE_CORES=32 gives
# the servers the threads of a machine with that many cores.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/faults.sh
. "$QUORATE_ROOT/scripts/lib/faults.sh"

quick_faults=(cut:h1:rest drop:s2:p1 mtu:s2:stores cut:c:h1 ahead:h1 power:all tear:all)
single_faults=(
    none kill:h1 power:h1 power:h2 pause:h1
    cut:h1:rest cut:h2:rest block:rest:h1 block:h1:rest flap:h1:rest cut:h1:h2 cut:h2:h3
    cut:s2:stores cut:s2:members cut:p1:stores
    drop:s1:s2 drop:s2:s1 drop:s2:p1 drop:p1:s2 drop:p1:p2 drop:p2:p1
    drop:c:s2 drop:s2:c drop:c:p1 drop:p1:c
    mtu:h1:rest mtu:s2:stores loss:h2:rest ahead:h1 behind:h1 cut:all:all power:all
)
# These get a cluster of their own, because recording its writes would change the other faults' gaps.
torn_faults=(tear:h1 tear:h2 tear:all{,,})
gateway_faults=(
    kill:gateways pause:g1 power:g2 cut:g3:rest drop:g1:s2 cut:c:g2
    kill:h1 power:h2 cut:h1:rest loss:h3:rest ahead:h1 power:all
)
double_faults=(power:h1+h4 cut:h1+h4:rest cut:h1+h4:h2+h5 "power:s5,cut:s1:s3+s4" ahead:h1+h2)

hosts="" replicas=3 seconds=3 timeout=60 gateways=false against_etcd=false etcd="" faults=()
while [ $# -gt 0 ]; do
    [ "$1" = --against-etcd ] || [ "$1" = --gateways ] || needs_value "$1" $#
    case "$1" in
    --quick) faults+=("${quick_faults[@]}"); shift ;;
    --hosts) hosts="$2"; shift 2 ;;
    --replicas) replicas="$2" hosts="${hosts:-$2}"; shift 2 ;;
    --seconds) seconds="$2"; shift 2 ;;
    --timeout) timeout="$2"; shift 2 ;;
    --gateways) gateways=true; shift ;;
    --against-etcd) against_etcd=true; shift ;;
    --etcd) against_etcd=true etcd="$(realpath -e "$2")"; shift 2 ;;
    -h | --help) sed -n '2,32s/^# \{0,1\}//p' "$0"; exit 0 ;;
    -*) fail "unknown option $1: see --help" ;;
    *) faults+=("$1"); shift ;;
    esac
done

set_up_harness faults
if "$against_etcd"; then
    [ -n "$etcd" ] || build_etcd
    say "etcd $(etcd_version)"
fi

# Runs faults on a new cluster. $1: hosts, $2: replicas, then the faults.
run() {
    as_root env PATH="$PATH" TMPDIR="$work" QUORATE_KEEP="${QUORATE_KEEP:-}" QUORATE_CORES="${QUORATE_CORES:-}" \
        QUORATE_PROGRAM="$(realpath "$QUORATE")" "$harness" \
        "$1" "$2" "$seconds" "$timeout" "$work/faultclient" "$etcd" "$gateways" "${@:3}" || passed=false
}

passed=true
if [ ${#faults[@]} -gt 0 ]; then
    run "${hosts:-3}" "$replicas" "${faults[@]}"
elif "$against_etcd"; then
    run "${hosts:-3}" "$replicas" power:h1{,,} cut:h1:rest{,,}
elif "$gateways"; then
    run "${hosts:-3}" "$replicas" "${gateway_faults[@]}"
elif [ "$replicas" = 5 ]; then
    run "$hosts" 5 "${double_faults[@]}"
elif [ -n "$hosts" ]; then
    run "$hosts" "$replicas" "${single_faults[@]}"
    run "$hosts" "$replicas" "${torn_faults[@]}"
else
    run 3 3 "${single_faults[@]}"
    run 3 3 "${torn_faults[@]}"
    run 5 3 "${single_faults[@]}"
    run 5 5 "${double_faults[@]}"
    gateways=true
    run 3 3 "${gateway_faults[@]}"
fi
"$passed"
