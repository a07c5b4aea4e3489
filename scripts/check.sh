#!/usr/bin/env bash
# The edit loop: format, lints, unit and core tests, and a few simulator seeds, in the dev profile.
#
#   scripts/check.sh                     all of these
#   scripts/check.sh CRATE [FILTER...]   only the unit and core tests of one crate:
#                                        its directory, such as store, client or commands
#
# scripts/test.sh adds the seed sweeps and the tests on real processes.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# Test targets that need no other process and no network.
declare -A core_tests=(
    [proto]="" [wire]="" [server]="" [client]="" [commands]="" [workloads]="" [cli]=""
    [engine]="--test engine"
    [consensus]="--test raft"
    [placement]="--test core"
    [store]="--test core_scripts --test txn"
)

# This model takes minutes; scripts/test.sh runs it.
skip=(--skip ten_thousand_regions_get_a_fourth_store)

if [ $# -gt 0 ]; then
    case "$1" in -h | --help) sed -n '2,8s/^# \{0,1\}//p' "$0" && exit ;; esac
    [[ -n "$1" && -n "${core_tests[$1]+known}" ]] || fail "unknown crate '$1': see --help"
    crate="$1"
    shift
    set_up
    read -ra targets <<<"${core_tests[$crate]}"
    # With the second package, dependencies get the same features as in a run of the whole workspace.
    exec cargo test --locked -p "quorate-$crate" -p quorate-process-tests --lib "${targets[@]}" \
        -- "${skip[@]}" "$@"
fi

set_up
lint
read -ra targets <<<"${core_tests[*]}"
cargo test --locked --workspace --no-fail-fast --lib "${targets[@]}" --test tidy -- "${skip[@]}"
QUORATE_SEEDS="${QUORATE_SEEDS:-4}" cargo test --locked --workspace --test sim seeds_violate_no_invariant
