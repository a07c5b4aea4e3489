#!/usr/bin/env bash
# Installs the Helm chart on a real Kubernetes control plane, and runs its pods as processes under
# checked load; docs/kubernetes.md says what is real. Needs Linux on x86-64, root or sudo, and
# micromamba, mamba or conda. It works in namespaces of its own, and reaches no existing cluster.
#
#   scripts/kubernetes.sh [--quick | --fetch | STEP...]      default: all steps
#
#   --quick   only the validation and the first start, with which every run begins
#   --fetch   only fetch Kubernetes, Helm and etcd
#   STEP      lose-volume-0, backup, scale, rolling-update, lose-volume-2, drain or full-stop
#
# QUORATE_PROGRAM names the program to test. QUORATE_KEEP=1 keeps the logs.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/faults.sh
. "$QUORATE_ROOT/scripts/lib/faults.sh"

version=1.34
tools="$QUORATE_CACHE/kubernetes-$version"
steps=(lose-volume-0 backup scale rolling-update lose-volume-2 drain full-stop)

fetch_tools() {
    [ ! -e "$tools/complete" ] || return 0
    local conda
    conda="$(conda_client)" || fail "install micromamba, mamba or conda, which fetches Kubernetes"
    say "fetching Kubernetes $version, Helm and etcd from conda-forge"
    rm -rf "$tools"
    "$conda" create --yes --quiet --prefix "$tools" --override-channels --channel conda-forge \
        "kubernetes-server=$version" "kubernetes-client=$version" kubernetes-helm=4 etcd=3 >&2
    touch "$tools/complete"
}

case "$*" in
"") ;;
--quick) steps=() ;;
--fetch) fetch_tools; exit 0 ;;
-h | --help) sed -n '2,12s/^# \{0,1\}//p' "$0"; exit 0 ;;
*)
    for step in "$@"; do
        [[ " ${steps[*]} " == *" $step "* ]] || fail "unknown step $step: see --help"
    done
    steps=("$@")
    ;;
esac

set_up_harness kubernetes
fetch_tools
command -v python3 >/dev/null || install_packages "Python" python3
command -v openssl >/dev/null || install_packages "OpenSSL" openssl
python="$(python3 -c 'import sys; print(sys.executable)')"
# The pods' user must be able to run the program.
install -m 755 "$QUORATE" "$work/quorate"

# The PID namespace ends every process together with the harness.
if ! as_root env -i PATH="$tools/bin:$PATH" HOME="$work" TMPDIR="$work" \
    unshare --pid --kill-child --mount-proc "$harness" drive "$work/faultclient" \
    "$python" -B "$QUORATE_ROOT/tests/kubernetes/rehearse.py" "$work" "$work/quorate" "${steps[@]}"; then
    tail -n 15 "$work"/*.log | cut -c1-300 >&2
    fail "the rehearsal has failed"
fi
