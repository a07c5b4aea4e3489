# shellcheck shell=bash
# Helpers that the scripts share: the build directory, lints, building, and temporary clusters.
# Sourced, not run.

# With CDPATH, cd prints its destination.
unset CDPATH
QUORATE_ROOT="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
# All checkouts share one cache of builds and downloads.
QUORATE_CACHE="${XDG_CACHE_HOME:-$HOME/.cache}/quorate"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$QUORATE_CACHE/target}"
# Resolve a relative path as cargo does, so that it stays valid after a change of directory.
case "$CARGO_TARGET_DIR" in
/*) ;;
*) CARGO_TARGET_DIR="$PWD/$CARGO_TARGET_DIR" ;;
esac
# This checkout's symlink to the binary in the build directory.
QUORATE="$QUORATE_ROOT/quorate"

# shellcheck source=scripts/lib/tools.sh
. "$QUORATE_ROOT/scripts/lib/tools.sh"
# shellcheck source=scripts/lib/rocksdb.sh
. "$QUORATE_ROOT/scripts/lib/rocksdb.sh"
# shellcheck source=scripts/lib/compat.sh
. "$QUORATE_ROOT/scripts/lib/compat.sh"
# shellcheck source=scripts/lib/etcd.sh
. "$QUORATE_ROOT/scripts/lib/etcd.sh"

# Fails if an option lacks its value. $1: the option, $2: the remaining arguments, including it.
needs_value() {
    case "$1" in
    --quick | --help) ;;
    --*) [ "$2" -ge 2 ] || fail "$1 needs a value: see --help" ;;
    esac
}

say() { printf '%s\n' "$*" >&2; }

fail() {
    say "$(basename "$0"): $*"
    exit 1
}

# Runs a command as root: directly, or through sudo.
as_root() {
    if [ "$(id -u)" -eq 0 ]; then
        "$@"
    elif command -v sudo >/dev/null; then
        sudo "$@"
    else
        fail "needs root for: $* (run that yourself, or install sudo)"
    fi
}

# Installs the prerequisites of a build.
set_up() {
    cd "$QUORATE_ROOT" || exit
    advise_on_rocksdb
    set_up_build_tools
    mkdir -p "$CARGO_TARGET_DIR"
    own_build
    set_up_rocksdb
}

# Runs the checks that compile nothing.
lint_text() {
    need_component rustfmt
    set_up_shellcheck
    cargo fmt --all --check
    shellcheck --external-sources scripts/*.sh scripts/lib/*.sh scripts/packaging/helm/files/*.sh
    scripts/licences.sh
}

# shellcheck disable=SC2120 # The arguments, which go to cargo, are optional.
lint_rust() {
    need_component clippy
    cargo clippy --locked --workspace --all-targets "$@" -- -D warnings
}

# Cargo checks freshness only by file times, and checkouts share the build directory, so another
# checkout's artifacts could pass for ours. Remove them when the checkout changes, but keep those of
# third-party crates. A build for another target is one directory deeper. Only the older Cargo of
# scripts/platforms.sh has `.fingerprint`.
own_build() {
    local mark="$CARGO_TARGET_DIR/built-from"
    if [ "$(cat "$mark" 2>/dev/null)" != "$QUORATE_ROOT" ]; then
        rm -rf "$CARGO_TARGET_DIR"/{*,*-*-*/*}/{build,.fingerprint}/quorate-*
        printf '%s\n' "$QUORATE_ROOT" >"$mark"
    fi
}

# Sets up an isolated cluster directory for the script, without changing the user's default cluster.
# The cluster is stopped and deleted on exit. $1: a name for the directory. Sets $work.
own_cluster() {
    mkdir -p "$QUORATE_ROOT/data"
    work="$(mktemp -d "$QUORATE_ROOT/data/$1.XXXXXX")"
    export QUORATE_CLUSTER="$work/quorate" XDG_STATE_HOME="$work/state"
    unset QUORATE_PLACEMENT
    trap end_own_cluster EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
}

end_own_cluster() {
    trap - EXIT INT TERM
    if [ -f "$QUORATE_CLUSTER/cluster.toml" ]; then
        "$QUORATE" down --force >/dev/null || true
    fi
    rm -rf "$work"
}

# Replaces the script with the benchmark driver. $1: the benchmark, then its arguments.
run_benchmark() {
    set_up_python
    exec python3 -B -u "$QUORATE_ROOT/tests/bench/driver.py" "$@"
}

# Builds the release program and links it into the checkout. Tests, benchmarks and packages all use
# this build. QUORATE_PROGRAM names a program to use instead.
build() {
    if [ -n "${QUORATE_PROGRAM:-}" ]; then
        ln -sfn "$(realpath -- "$QUORATE_PROGRAM")" "$QUORATE"
        return
    fi
    set_up_rocksdb
    (cd "$QUORATE_ROOT" && cargo build --locked --release -p quorate-cli --bin quorate)
    ln -sfn "$CARGO_TARGET_DIR/release/quorate" "$QUORATE"
}

# Makes Debian's package index the records of `quorate demo`, unless the demo's arguments ($@) or
# QUORATE_RECORDS name a file. If there is no index, the demo generates its records.
use_sample_records() {
    [ -z "${QUORATE_RECORDS:-}" ] || return 0
    local argument file="$QUORATE_CACHE/sample-records.tsv"
    for argument in "$@"; do
        case "$argument" in --records | --records=* | -h | --help) return 0 ;; esac
    done
    mkdir -p "$QUORATE_CACHE"
    # The rename keeps the file complete for a demo that is reading it.
    if "$QUORATE_ROOT/scripts/dataset.sh" >"$file.$$"; then
        mv "$file.$$" "$file"
        export QUORATE_RECORDS="$file"
    else
        rm -f "$file.$$"
        say "no package index is available: the demo generates its records"
    fi
}
