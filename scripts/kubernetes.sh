#!/usr/bin/env bash
# Installs the Helm chart on a real Kubernetes control plane, and runs its pods as processes under
# checked load; docs/kubernetes.md says what is real. Needs Linux on x86-64, root or sudo, and
# micromamba, mamba or conda. It works in namespaces of its own, and reaches no existing cluster.
#
#   scripts/kubernetes.sh [--quick | --fetch | STEP...]      default: all steps
#
#   --quick   only the validation and the first start, with which every run begins
#   --fetch   only fetch Kubernetes, Helm and etcd
#   STEP      lose-volume-0, backup, scale, rolling-update, lose-volume-2, drain, full-stop,
#             reinstall or lose-quorum
#
# QUORATE_PROGRAM names the program to test. QUORATE_KEEP=1 keeps the logs.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/faults.sh
. "$QUORATE_ROOT/scripts/lib/faults.sh"
# shellcheck source=scripts/lib/kubernetes.sh
. "$QUORATE_ROOT/scripts/lib/kubernetes.sh"

steps=(lose-volume-0 backup scale rolling-update lose-volume-2 drain full-stop reinstall lose-quorum)

case "$*" in
"") ;;
--quick) steps=() ;;
--fetch) set_up_kubernetes; exit 0 ;;
-h | --help) sed -n '2,13s/^# \{0,1\}//p' "$0"; exit 0 ;;
*)
    for step in "$@"; do
        [[ " ${steps[*]} " == *" $step "* ]] || fail "unknown step $step: see --help"
    done
    steps=("$@")
    ;;
esac

set_up_kubernetes
set_up_harness kubernetes
python="$(python3 -c 'import sys; print(sys.executable)')"
# The pods' user must be able to run the program.
install -m 755 "$QUORATE" "$work/quorate"

# The PID namespace ends every process together with the harness.
if ! as_root env -i PATH="$KUBERNETES_TOOLS/bin:$PATH" HOME="$work" TMPDIR="$work" \
    unshare --pid --kill-child --mount-proc "$harness" drive "$work/faultclient" \
    "$python" -B "$QUORATE_ROOT/tests/kubernetes/rehearse.py" "$work" "$work/quorate" "${steps[@]}"; then
    tail -n 15 "$work"/*.log | cut -c1-300 >&2
    fail "the rehearsal has failed"
fi
