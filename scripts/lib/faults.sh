# shellcheck shell=bash
# Prepares the harness in tests/examples/faults. Sourced by faults.sh and kubernetes.sh.

# Installs the tools, and builds the program, the harness ($harness) and the Go client. Creates the
# directory $work, which is named after $1 and is deleted on exit.
set_up_harness() {
    [ "$(uname)" = Linux ] || fail "network namespaces need Linux"
    export PATH="$PATH:/usr/sbin:/sbin"
    local tool
    for tool in ip:iproute2 nft:nftables mkfs.ext4:e2fsprogs nsenter:util-linux mount:mount; do
        command -v "${tool%:*}" >/dev/null && continue
        command -v apt-get >/dev/null || fail "${tool%:*} is missing: install ${tool#*:}"
        install_packages "${tool%:*}" "${tool#*:}"
    done
    set_up_go
    [ -z "${QUORATE_PROGRAM:-}" ] || QUORATE_PROGRAM="$(realpath -e "$QUORATE_PROGRAM")"
    if [ -z "${QUORATE_EXAMPLES:-}" ]; then
        set_up
        cargo build --locked --workspace --example faults
    fi
    build
    # shellcheck disable=SC2034 # The caller runs it.
    harness="${QUORATE_EXAMPLES:-$CARGO_TARGET_DIR/debug/examples}/faults"

    mkdir -p "$QUORATE_ROOT/data"
    work="$(mktemp -d "$QUORATE_ROOT/data/$1.XXXXXX")"
    trap '[ -n "${QUORATE_KEEP:-}" ] || as_root rm -rf "$work"' EXIT
    trap 'exit 130' INT
    go build -C "$QUORATE_ROOT/tests/compat/go" -buildvcs=false -o "$work/faultclient" ./faultclient
}
