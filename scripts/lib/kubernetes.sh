# shellcheck shell=bash
# Installs what the programs in tests/kubernetes need. Sourced after common.sh.

KUBERNETES_VERSION=1.34
KUBERNETES_TOOLS="$QUORATE_CACHE/kubernetes-$KUBERNETES_VERSION"

set_up_kubernetes() {
    command -v python3 >/dev/null || install_packages "Python" python3
    command -v openssl >/dev/null || install_packages "OpenSSL" openssl
    [ ! -e "$KUBERNETES_TOOLS/complete" ] || return 0
    local conda
    conda="$(conda_client)" || fail "install micromamba, mamba or conda, which fetches Kubernetes"
    say "fetching Kubernetes $KUBERNETES_VERSION, Helm and etcd from conda-forge"
    rm -rf "$KUBERNETES_TOOLS"
    "$conda" create --yes --quiet --prefix "$KUBERNETES_TOOLS" --override-channels --channel conda-forge \
        "kubernetes-server=$KUBERNETES_VERSION" "kubernetes-client=$KUBERNETES_VERSION" kubernetes-helm=4 etcd=3 >&2
    touch "$KUBERNETES_TOOLS/complete"
}
