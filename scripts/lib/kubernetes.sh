# shellcheck shell=bash
# Installs what the programs in tests/kubernetes need. Sourced after common.sh.

KUBERNETES_VERSION=1.34
KUBERNETES_TOOLS="$QUORATE_CACHE/kubernetes-$KUBERNETES_VERSION"

set_up_kubernetes() {
    set_up_python
    need_program openssl openssl
    [ ! -e "$KUBERNETES_TOOLS/complete" ] || return 0
    conda_client >/dev/null || fail "Kubernetes is missing: install micromamba, mamba or conda, which fetches it"
    conda_create "$KUBERNETES_TOOLS" kubernetes-{server,client}="$KUBERNETES_VERSION" kubernetes-helm=4 etcd=3 ||
        fail "cannot fetch Kubernetes, Helm and etcd from conda-forge"
    touch "$KUBERNETES_TOOLS/complete"
}
