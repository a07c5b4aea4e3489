#!/usr/bin/env bash
# Tests a rolling upgrade from an older commit to this checkout under a checked load, and then attempts
# a downgrade. Needs the git history.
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
QUORATE_PROGRAM="$(realpath "$QUORATE")" QUORATE_OLDER_PROGRAM="$older" \
    cargo_real_time test --test process -- upgrade:: procedures::an_upgrade --include-ignored --nocapture
