#!/usr/bin/env bash
# Tests an upgrade from an older commit to this checkout: a rolling one under a checked load if that
# release can run beside this one, and otherwise one that stops all processes. Needs the git history.
#
#   scripts/upgrade.sh [--build-only] [COMMIT]      default: f1725df, the oldest release
#
# The older binary is built once and cached. --build-only prints its path and runs nothing.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/test-builds.sh
. "$QUORATE_ROOT/scripts/lib/test-builds.sh"

name=f1725df build_only=""
for argument in "$@"; do
    case "$argument" in
    --build-only) build_only=yes ;;
    --help) sed -n '2,7s/^# \{0,1\}//p' "$0" && exit ;;
    -*) fail "unknown option $argument: see --help" ;;
    *) name="$argument" ;;
    esac
done
commit="$(git -C "$QUORATE_ROOT" rev-parse --quiet --verify "$name^{commit}" 2>/dev/null)" ||
    fail "this checkout has no commit $name: clone the repository with its history, or run 'git fetch --unshallow'"
older="$QUORATE_CACHE/released/$commit/quorate"

# Build without optimisation, and link the cached RocksDB if the version matches: minutes, not half an hour.
build_older() (
    build_dir="$(dirname "$older")/build"
    mkdir -p "$build_dir"
    git -C "$QUORATE_ROOT" archive "$commit" | tar -x -C "$build_dir"
    if [ "$(rocksdb_crate_version "$build_dir")" = "$(rocksdb_crate_version "$QUORATE_ROOT")" ]; then
        set_up_rocksdb
        say "building $name with the cached RocksDB"
    else
        unset ROCKSDB_LIB_DIR ROCKSDB_STATIC
        say "building $name with its own RocksDB, which takes 11 to 30 minutes on 2 cores"
    fi
    cd "$build_dir"
    set_up_pinned_rust
    CARGO_TARGET_DIR=target CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false \
        cargo build --locked -p quorate-cli --bin quorate --config profile.dev.package.quorate-placement.opt-level=0
    mv target/debug/quorate "$older"
    rm -rf "$build_dir"
)

[ -n "${QUORATE_PROGRAM:-}" ] || set_up
build
[ -x "$older" ] || build_older
if [ -n "$build_only" ]; then
    printf '%s\n' "$older"
    exit
fi
set_up
# Prints a constant of the sources. $1: its name, $2: the commit, if not this checkout.
constant() { git -C "$QUORATE_ROOT" grep -hoE "const $1: u32 = [0-9]+" "${@:2}" -- '*.rs' | sed 's/.* //'; }
if [ "$(constant KNOWN_VERSION "$commit")" -ge "$(constant FLOOR_VERSION)" ]; then
    scripts/examples.sh "$commit"
    tests=(upgrade::rolling:: upgrade::stored_features:: upgrade::lower_version:: procedures::an_upgrade)
else
    tests=(upgrade::stopped:: procedures::a_stopped_upgrade)
fi
QUORATE_PROGRAM="$(realpath "$QUORATE")" QUORATE_OLDER_PROGRAM="$older" \
    cargo_real_time test --test process -- "${tests[@]}" --include-ignored --nocapture
