# shellcheck shell=bash
# Prepares the harness in tests/examples/faults. Sourced by faults.sh and kubernetes.sh.

# shellcheck source=scripts/lib/test-builds.sh
. "$QUORATE_ROOT/scripts/lib/test-builds.sh"

# Installs the tools, and builds the program, the harness ($harness) and the Go client. Creates the
# directory $work, which is named after $1 and is deleted on exit.
set_up_harness() {
    set_up_fault_tools
    [ -z "${QUORATE_PROGRAM:-}" ] || QUORATE_PROGRAM="$(realpath -e "$QUORATE_PROGRAM")"
    if [ -z "${QUORATE_EXAMPLES:-}" ]; then
        set_up
        cargo_real_time build --example faults
    fi
    build
    # shellcheck disable=SC2034 # The caller runs it.
    harness="${QUORATE_EXAMPLES:-$CARGO_TARGET_DIR/release/examples}/faults"

    mkdir -p "$QUORATE_ROOT/data"
    work="$(mktemp -d "$QUORATE_ROOT/data/$1.XXXXXX")"
    trap '[ -n "${QUORATE_KEEP:-}" ] || as_root rm -rf "$work"' EXIT
    trap 'exit 130' INT
    go build -C "$QUORATE_ROOT/tests/compat/go" -buildvcs=false -o "$work/faultclient" ./faultclient
}
