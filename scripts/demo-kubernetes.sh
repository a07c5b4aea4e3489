#!/usr/bin/env bash
# Starts a real Kubernetes API server on a temporary cluster, and creates, updates and deletes
# objects while regions split and a store is killed. Watchers must see every change once, in order.
# Exit code 0 is PASS, 1 is FAIL.
#
# Installs and builds as up.sh does. Needs Linux, and micromamba, mamba or conda to fetch Kubernetes.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/kubernetes.sh
. "$QUORATE_ROOT/scripts/lib/kubernetes.sh"

case "$*" in
"") ;;
-h | --help) sed -n '2,6s/^# \{0,1\}//p' "$0" && exit ;;
*) fail "unknown argument $1: see --help" ;;
esac

set_up_kubernetes
[ -n "${QUORATE_PROGRAM:-}" ] || set_up
build
own_cluster kubernetes
PATH="$KUBERNETES_TOOLS/bin:$PATH" python3 -B -u "$QUORATE_ROOT/tests/kubernetes/demo.py" "$work" "$QUORATE"
