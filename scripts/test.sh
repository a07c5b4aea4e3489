#!/usr/bin/env bash
# Runs the checks and tests, and prints the time of each phase. Installs what is missing.
#
# By default: quick lints, a test of every guarantee and feature, and a few seeds of each sweep.
#   --ci           all lints, tests and seeds, including those that need root or other programs,
#                  a short check of each client, the Python package, and a few faults
#   --full         also the long compatibility suites, rolling upgrades, Arm, all faults, and Kubernetes
#   --only GROUP   only this group of phases; may be repeated. The groups are lints, cores,
#                  simulator, processes and, with --ci, compatibility and faults
#   --repeat N     only the phases that depend on timing, N times; counts the failures of each test.
#                  Further arguments select the tests whose names contain one of them
#   --busy         with --repeat: beside a busy loop on each core
#
# Otherwise further arguments go to `cargo test --workspace`, which then runs instead of the phases.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/phases.sh
. "$QUORATE_ROOT/scripts/lib/phases.sh"
# shellcheck source=scripts/lib/test-builds.sh
. "$QUORATE_ROOT/scripts/lib/test-builds.sh"

previous_release=7ef75302
mutant_test=mutants_are_noticed
# The parts of scripts/compat.sh that --ci runs. The process tests check TiKV's Rust client.
short_checks=(go go-tls java python raw quickstart feed tls etcd-import passwords passwords-3.5)
# The process tests that check histories under faults, which --ci repeats with many threads.
checked_histories=(kills:: etcd::faults:: transactions::checked:: transactions::bank::)
large_machine_cores=32
main_sweep=seeds_violate_no_invariant
cores="$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)"

ci=false full=false only="" rounds=0 busy=false filters=()
while [ $# -gt 0 ]; do
    case "$1" in
    --ci) ci=true ;;
    --full) ci=true full=true ;;
    --only)
        needs_value "$1" $#
        shift
        case "$1" in
        lints | cores | simulator | processes | compatibility | faults) only+=" $1 " ;;
        *) fail "unknown group '$1': see --help" ;;
        esac
        ;;
    --repeat)
        needs_value "$1" $#
        shift
        [[ "$1" =~ ^[1-9][0-9]{0,5}$ ]] || fail "--repeat needs a number from 1 to 999999, not '$1'"
        rounds="$1"
        ;;
    --only=* | --repeat=*) set -- "$1" "${1%%=*}" "${1#*=}" "${@:2}" ;;
    --busy) busy=true ;;
    -h | --help) sed -n '2,14s/^# \{0,1\}//p' "$0" && exit ;;
    *)
        [ "$rounds" -gt 0 ] || break
        [[ "$1" == [!-]* ]] || fail "'$1' is neither an option nor a part of a test's name: see --help"
        filters+=("$1")
        ;;
    esac
    shift
done
if ! "$ci" && [[ "$only" =~ compatibility|faults ]]; then
    fail "the group ${BASH_REMATCH[0]} needs --ci or --full"
fi
if [ "$rounds" -eq 0 ]; then
    misplaced=' (--(ci|full|only|repeat|busy))[ =]'
    [[ ! " $* " =~ $misplaced ]] || fail "${BASH_REMATCH[1]} must come before '$1'"
    ! "$busy" || fail "--busy needs --repeat"
elif [[ "$only" =~ lints|simulator ]]; then
    fail "the group ${BASH_REMATCH[0]} does not depend on timing, so --repeat does not run it"
elif [[ ${#filters[@]} -gt 0 && "$only" =~ compatibility|faults ]]; then
    fail "the group ${BASH_REMATCH[0]} has no tests to select by name"
fi

# Succeeds if this run includes one of these groups.
runs() {
    local group
    for group in "$@"; do
        case "$group" in
        compatibility | faults) [[ "$ci" = true && ${#filters[@]} -eq 0 ]] || continue ;;
        lints | simulator) [ "$rounds" -eq 0 ] || continue ;;
        esac
        [[ -n "$only" && "$only" != *" $group "* ]] || return 0
    done
    return 1
}

# Core tests do not depend on timing, so they are repeated only by name.
runs_core_tests() { runs cores && [[ "$rounds" -eq 0 || ${#filters[@]} -gt 0 ]]; }

runs_many_seeds() { "$ci" || [ -n "${QUORATE_SEEDS:-}" ]; }

cargo_test() { cargo_real_time test --no-fail-fast "$@"; }

simulator() { cargo_test --test sim "$@"; }

# Sets the test harness's options for this tier: $tier selects the tests, and $waiting runs more of
# them at once than there are cores, for those that mostly wait for servers.
choose_tests() {
    local name threads=$((3 * cores / 2))
    tier=(--include-ignored)
    "$ci" || tier=() threads=$((3 * cores))
    if [ ${#filters[@]} -gt 0 ]; then
        tier+=("${filters[@]}")
    elif ! "$ci"; then
        tier=(--exact)
        while read -r name; do
            tier+=(--skip "$name")
        done < <(grep '^[a-z]' tests/ci-only.txt)
    fi
    waiting=(--test-threads "${RUST_TEST_THREADS:-$threads}")
}

# Adds to $targets the test targets of the build $1 that have the kind $2: loopback targets wait for
# servers or disks, and core targets only compute.
add_targets() {
    local file name kind
    [[ "$2" = core || "$1" = store ]] || targets+=(--lib)
    [[ "$2" = core || "$1" != real_time ]] || targets+=(--bins)
    for file in {*,*/*}/tests/{*.rs,*/main.rs}; do
        name="$(basename "${file%/main.rs}" .rs)"
        case "$name" in
        sim | '*') continue ;;
        engine | node | power_cuts | scripted | shell) kind=loopback ;;
        *) kind=core ;;
        esac
        [ "$(build_of "${file%/tests/*}") $kind" != "$1 $2" ] || targets+=(--test "$name")
    done
}

# Runs the targets of the kind $1 in every build. Further arguments go to the test harness.
test_kind() {
    local build targets status=0
    for build in "${test_builds[@]}"; do
        targets=()
        add_targets "$build" "$1"
        [ ${#targets[@]} -gt 0 ] || continue
        "cargo_$build" test --no-fail-fast "${targets[@]}" -- "${tier[@]}" "${@:2}" || status=$?
    done
    return "$status"
}

build_tests() {
    local build targets
    for build in "${test_builds[@]}"; do
        targets=()
        ! runs cores || add_targets "$build" loopback
        ! runs_core_tests || add_targets "$build" core
        if [ "$build" = real_time ]; then
            ! runs simulator || targets+=(--test sim)
            ! runs processes || targets+=(--test process)
        fi
        [ ${#targets[@]} -eq 0 ] || "cargo_$build" test --no-run "${targets[@]}"
    done
    # The process tests run the SDK's examples.
    ! runs processes || cargo_virtual_time build --example={counter,lease,configuration,booking,transfer,table,job_queue}
    ! runs faults || cargo_real_time build --example faults
}

build_lane() {
    ! runs processes compatibility faults || phase "build the program" build
    phases_passed || return 0
    ! runs cores simulator processes faults || phase "build the tests" build_tests
}

process_tests() {
    local elsewhere=()
    ! "$ci" || elsewhere=(--skip containers:: --skip disk:: --skip operator:: --skip upgrade:: --skip crashed_clients::crashing_client)
    cargo_test --test process -- "${tier[@]}" "${waiting[@]}" ${elsewhere[@]+"${elsewhere[@]}"}
}

# Runs, as root, the process tests whose names contain one of the arguments.
test_as_root() {
    local runner=()
    if [ "$(id -u)" -ne 0 ] && sudo -n true; then
        runner=(--config "target.'cfg(unix)'.runner = 'sudo -n --preserve-env'")
    fi
    cargo_test ${runner[@]+"${runner[@]}"} --test process -- --include-ignored "$@"
}

root_tests() {
    local names=(containers:: disk:: operator::)
    if [ ${#filters[@]} -gt 0 ]; then
        read -ra names <<<"$(cargo_test --test process -- --list "${filters[@]}" |
            sed -nE 's/^(.*(containers|disk|operator)::.*): test$/\1/p' | xargs)"
        [ ${#names[@]} -gt 0 ] || return 0
    fi
    test_as_root "${names[@]}"
}

doc_tests() {
    cargo_test --doc
    cargo_store test --no-fail-fast --doc
    # With virtual time, the store's library would be compiled for this alone.
    local virtual_time_packages=(quorate-client quorate-server)
    cargo_virtual_time test --no-fail-fast --doc
}

seed_sweeps() {
    if runs_many_seeds; then
        simulator -- --skip "$mutant_test"
    else
        QUORATE_SEEDS=30 simulator -- "$main_sweep"
        QUORATE_SEEDS=3 simulator -- --skip "$mutant_test" --skip "$main_sweep"
    fi
}

# The three lanes run at the same time. The first two have timeouts, and mostly wait.
cluster_lane() {
    ! runs processes || phase "process tests" process_tests
    runs compatibility || return 0
    if "$full"; then
        phase "compatibility suites" scripts/compat.sh
    else
        phase "compatibility suites" scripts/compat.sh --quick "${short_checks[@]}"
    fi
    phase "Python package" scripts/python.sh test
}

loopback_lane() {
    runs cores || return 0
    phase "unit and loopback tests" test_kind loopback "${waiting[@]}"
}

# This lane uses the CPU time that the others leave. The phases that lock the build
# directory come last, when the other lanes have started their tests.
compute_lane() {
    if runs lints; then
        phase "format and script lints" lint_text
        phase "features of dependencies" lint_features
        ! "$ci" || phase "Go and Python lints" lint_compat
        ! "$ci" || phase "site and its links" scripts/docs.sh
    fi
    if runs processes && [ "$rounds" -eq 0 ]; then
        phase "command reference" scripts/commands.sh --check
    fi
    ! runs_core_tests || phase "core tests" test_kind core
    ! runs simulator || phase "seed sweeps" seed_sweeps
    [[ "$ci" = true && "$rounds" -eq 0 ]] || return 0
    ! runs lints || phase "clippy" lint_rust --release
    ! runs cores || phase "doc tests" doc_tests
    ! runs compatibility || phase "build etcd" build_etcd
    ! runs lints || phase "rustdoc" env RUSTDOCFLAGS="-D warnings" cargo doc --locked --release --workspace --no-deps
    ! runs simulator || phase "mutants" simulator -- "$mutant_test"
    "$full" || return 0
    ! runs compatibility || phase "build the previous release" scripts/upgrade.sh --build-only "$previous_release"
}

other_platforms() {
    if can_check_platforms; then scripts/platforms.sh; else echo "SKIPPED other platforms: needs x86-64 Linux"; fi
}

# These phases need the whole machine.
last_phases() {
    "$ci" || return 0
    ! runs processes || phase "tests that need root" root_tests
    ! runs faults || phase "faults" scripts/faults.sh --quick
    [ ${#filters[@]} -eq 0 ] || return 0
    ! runs processes || QUORATE_CORES=$large_machine_cores phase "histories with many threads" \
        cargo_test --test process -- --include-ignored "${checked_histories[@]}"
    ! runs faults || QUORATE_CORES=$large_machine_cores phase "faults with many threads" scripts/faults.sh --quick
    "$full" || return 0
    ! runs cores || QUORATE_TRIALS=100 phase "many power cuts" cargo_test --test power_cuts
    if runs faults; then
        QUORATE_TRIALS=10 phase "many operators" test_as_root operator::
        phase "all faults" scripts/faults.sh
        phase "Helm chart" scripts/kubernetes.sh
        phase "Kubernetes on Quorate" scripts/demo-kubernetes.sh
    fi
    if runs compatibility; then
        phase "Kubernetes' storage tests" scripts/kubernetes-storage.sh
        phase "upgrade from the previous release" scripts/upgrade.sh "$previous_release"
        phase "upgrade from etcd layout 1" scripts/upgrade.sh b549c41e
        phase "upgrade from the oldest release" scripts/upgrade.sh
        phase "install from git" scripts/outside.sh
        phase "other platforms" other_platforms
    fi
}

run_once() {
    start_lane 0 loopback_lane
    # Busy loops would starve a lane with the lowest priority.
    if "$busy"; then start_lane 0 compute_lane; else start_lane 19 compute_lane; fi
    start_lane 0 cluster_lane
    wait_for_lanes
    last_phases
    [ ${#filters[@]} -eq 0 ] || require_tests "${filters[@]}"
}

# `cargo test` runs no lint and no other script, and so needs none of their tools.
[ $# -eq 0 ] || only=" cores processes "
set_up_test_tools
set_up
if [ $# -gt 0 ]; then
    cargo test --locked --workspace --no-fail-fast "$@"
    exit
fi

runs_many_seeds || simulator_level='"s"'
begin_phases
phase_row ok "$SECONDS" "set up"
start_lane 0 build_lane
wait_for_lanes
phases_passed || end_phases
if runs processes compatibility faults; then
    QUORATE_PROGRAM="$(realpath "$QUORATE")"
    export QUORATE_PROGRAM QUORATE_EXAMPLES="$CARGO_TARGET_DIR/release/examples"
fi

choose_tests
if [ "$rounds" -gt 0 ]; then
    ! "$busy" || start_busy_loops "$cores"
    repeat_phases "$rounds" run_once
else
    run_once
fi
end_phases
