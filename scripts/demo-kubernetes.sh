#!/usr/bin/env bash
# Starts two real Kubernetes API servers on three gateways of a temporary cluster, and stores 1 GiB of
# Secrets. It then creates, updates and deletes Secrets, ConfigMaps and Events while regions split,
# every gateway and API server restarts, and a store and a gateway are killed. Watchers must see every
# change once, in order, and no write may fail during the restarts. Exit code 0 is PASS, 1 is FAIL.
#
#   --data-mib N   MiB of Secrets to store first (default 1024)
#
# Installs and builds as up.sh does. Needs Linux, and micromamba, mamba or conda to fetch Kubernetes.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/kubernetes.sh
. "$QUORATE_ROOT/scripts/lib/kubernetes.sh"

data_mib=1024
while [ $# -gt 0 ]; do
    case "$1" in
    --data-mib)
        needs_value "$1" $#
        [[ "$2" =~ ^[1-9][0-9]*$ ]] || fail "--data-mib takes a positive number, not '$2'"
        data_mib="$2"
        shift
        ;;
    -h | --help) sed -n '2,9s/^# \{0,1\}//p' "$0" && exit ;;
    *) fail "unknown argument $1: see --help" ;;
    esac
    shift
done

set_up_kubernetes
[ -n "${QUORATE_PROGRAM:-}" ] || set_up
build
own_cluster kubernetes
PATH="$KUBERNETES_TOOLS/bin:$PATH" python3 -B -u "$QUORATE_ROOT/tests/kubernetes/demo.py" "$work" "$QUORATE" "$data_mib"
