#!/usr/bin/env bash
# The edit loop: format, lints, unit and core tests, and a few simulator seeds, in the dev profile.
#
#   scripts/check.sh                     all of these
#   scripts/check.sh CRATE [FILTER...]   only the unit and core tests of one crate:
#                                        its directory, such as store, client or commands
#
# scripts/test.sh adds the seed sweeps and the tests on real processes.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

# Prints the test targets of the crate $1 that need no other process and no network.
core_tests() {
    case "$1" in
    proto | wire | server | client | etcd | backup | commands | node | workloads | cli) ;;
    engine) echo "--test engine" ;;
    consensus) echo "--test raft" ;;
    placement) echo "--test core" ;;
    store) echo "--test core_scripts --test txn" ;;
    *) fail "unknown crate '$1': see --help" ;;
    esac
}

if [ $# -gt 0 ]; then
    case "$1" in -h | --help) sed -n '2,8s/^# \{0,1\}//p' "$0" && exit ;; esac
    crate="$1"
    shift
    selected="$(core_tests "$crate")"
    read -ra targets <<<"--lib $selected"
    set_up
    # With the second package, dependencies get the same features as in a run of the whole workspace.
    exec cargo test --locked -p "quorate-$crate" -p quorate-process-tests \
        --features quorate-process-tests/virtual-time "${targets[@]}" -- "$@"
fi

set_up
lint_text
lint_compat
lint_rust
read -ra targets <<<"$(for crate in engine consensus placement store; do core_tests "$crate"; done | xargs)"
cargo test --locked --workspace --no-fail-fast --lib "${targets[@]}" --test tidy
QUORATE_SEEDS="${QUORATE_SEEDS:-4}" cargo test --locked --workspace --test sim seeds_violate_no_invariant
