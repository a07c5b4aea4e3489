#!/bin/sh
# Founds a cluster on the first of the given hosts, once each has answered that it has none. A pod
# that is slow to start may hold the data of an earlier installation.
set -eu
# A container's first process gets only the signals that it handles.
trap 'exit 143' TERM
trap 'exit 130' INT

if quorate init --help | grep -q -e --wait-for; then
    hosts="$(echo "$@" | tr ' ' ,)"
    exec quorate init --placement="$1" --wait-for="$hosts" --timeout=600
fi

# Images up to 0.1.7 lack that flag, so ask the stores' status pages for their cluster.
health() {
    if [ -n "${QUORATE_TLS_CA:-}" ]; then
        curl -fsS --max-time 3 --cacert "$QUORATE_TLS_CA" --cert "$QUORATE_TLS_CERT" \
            --key "$QUORATE_TLS_KEY" "https://$1:2382/health"
    else
        curl -fsS --max-time 3 "http://$1:2382/health"
    fi
}

reported=
while true; do
    silent=
    for host in "$@"; do
        case "$(health "$host" 2>/dev/null | tr -d ' "')" in
        *cluster_id:0*) ;;
        *cluster_id:*) echo "$host already belongs to a cluster" && exit ;;
        *) silent="$silent $host" ;;
        esac
    done
    [ -n "$silent" ] || break
    [ "$silent" = "$reported" ] || echo "waiting for$silent" >&2
    reported="$silent"
    sleep 1
done
# A trap interrupts `wait`, but not a command in the foreground.
quorate init --placement="$1" --timeout=600 &
wait $!
