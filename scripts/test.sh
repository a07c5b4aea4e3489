#!/usr/bin/env bash
# Runs the checks and tests, and prints the time of each phase. Installs what is missing.
#
# By default: quick lints, a test of every guarantee and feature, and a few seeds of each sweep.
#   --ci           all lints, tests and seeds, including those that need root or other programs,
#                  short forms of the compatibility suites and fault tests, and a rolling upgrade
#   --full         also the long forms
#   --only GROUP   only this group of phases; may be repeated. The groups are lints, cores,
#                  simulator, processes and, with --ci, compatibility and faults
#
# Further arguments go to `cargo test --workspace`, which then runs instead of the phases.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/phases.sh
. "$QUORATE_ROOT/scripts/lib/phases.sh"

previous_release=b549c41e
mutant_tests=(mutants_are_noticed pinned_cases_show_their_bugs)
main_sweep=seeds_violate_no_invariant
cores="$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)"

ci=false full=false only=""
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
    -h | --help) sed -n '2,11s/^# \{0,1\}//p' "$0" && exit ;;
    *) break ;;
    esac
    shift
done
if ! "$ci" && [[ "$only" =~ compatibility|faults ]]; then
    fail "the group ${BASH_REMATCH[0]} needs --ci or --full"
fi

# Succeeds if this run includes one of these groups.
runs() {
    local group
    for group in "$@"; do
        case "$group" in compatibility | faults) "$ci" || continue ;; esac
        [[ -n "$only" && "$only" != *" $group "* ]] || return 0
    done
    return 1
}

# The simulator runs only in the release profile.
workspace=(--locked --workspace --exclude quorate-simulator)

cargo_test() { cargo test "${workspace[@]}" --no-fail-fast "$@"; }

# With quorate-cli selected too, the simulator shares the libraries of the program's build.
simulator() { cargo test --locked --release -p quorate-simulator -p quorate-cli --test sim "$@"; }

# Sets the test harness's options for this tier: $tier selects the tests, and $waiting runs more of
# them at once than there are cores, for those that mostly wait for servers.
choose_tests() {
    local name threads=$((3 * cores / 2))
    tier=(--include-ignored)
    if ! "$ci"; then
        tier=(--exact) threads=$((3 * cores))
        while read -r name; do
            tier+=(--skip "$name")
        done < <(grep '^[a-z]' tests/ci-only.txt)
    fi
    waiting=(--test-threads "${RUST_TEST_THREADS:-$threads}")
}

# Sorts the test targets into those that wait for servers or disks, and those that only compute.
find_targets() {
    local file name
    loopback_targets=() core_targets=()
    for file in {*,*/*}/tests/{*.rs,*/main.rs}; do
        name="$(basename "${file%/main.rs}" .rs)"
        case "$name" in
        sim | '*') ;;
        engine | node | power_cuts | scripted | shell) loopback_targets+=(--test "$name") ;;
        *) core_targets+=(--test "$name") ;;
        esac
    done
}

build_simulator() {
    ! runs simulator || phase "build the simulator" simulator --no-run
}

build_tests() {
    local targets=()
    ! runs cores || targets+=(--lib --tests)
    # The process tests run the SDK's examples.
    ! runs processes || targets+=(--test process --example={counter,lease,configuration,booking,transfer,table,job_queue})
    ! runs faults || targets+=(--example faults)
    cargo build "${workspace[@]}" "${targets[@]}"
}

process_tests() {
    local elsewhere=()
    ! "$ci" || elsewhere=(--skip disk:: --skip operator:: --skip upgrade:: --skip crashed_clients::crashing_client)
    cargo_test --test process -- "${tier[@]}" "${waiting[@]}" ${elsewhere[@]+"${elsewhere[@]}"}
}

root_tests() {
    local runner=()
    if [ "$(id -u)" -ne 0 ] && sudo -n true; then
        runner=(--config "target.'cfg(unix)'.runner = 'sudo -n --preserve-env'")
    fi
    cargo_test ${runner[@]+"${runner[@]}"} --test process -- --include-ignored disk:: operator::
}

seed_sweeps() {
    local skip_mutants=("${mutant_tests[@]/#/--skip=}")
    if "$ci" || [ -n "${QUORATE_SEEDS:-}" ]; then
        simulator -- "${skip_mutants[@]}"
    else
        QUORATE_SEEDS=30 simulator -- "$main_sweep"
        QUORATE_SEEDS=3 simulator -- "${skip_mutants[@]}" --skip "$main_sweep"
    fi
}

# The three lanes run at the same time. The first two have timeouts, and mostly wait.
cluster_lane() {
    ! runs processes || phase "process tests" process_tests
    runs compatibility || return 0
    if "$full"; then
        phase "compatibility suites" scripts/compat.sh
    else
        phase "compatibility suites" scripts/compat.sh --quick
    fi
}

loopback_lane() {
    runs cores || return 0
    phase "unit and loopback tests" cargo_test --lib --bins "${loopback_targets[@]}" -- "${tier[@]}" "${waiting[@]}"
}

# This lane uses the CPU time that the others leave. The phases that lock the dev profile's build
# directory come last, when the other lanes have started their tests.
compute_lane() {
    if runs lints; then
        phase "format and script lints" lint_text
        ! "$ci" || phase "Go and Python lints" lint_compat
        ! "$ci" || phase "site and its links" scripts/docs.sh
    fi
    ! runs cores || phase "core tests" cargo_test "${core_targets[@]}" -- "${tier[@]}"
    ! runs simulator || phase "seed sweeps" seed_sweeps
    "$ci" || return 0
    ! runs lints || phase "clippy" lint_rust
    ! runs cores || phase "doc tests" cargo_test --doc
    ! runs compatibility || phase "build etcd" build_etcd
    ! runs faults || phase "fetch Kubernetes" scripts/kubernetes.sh --fetch
    ! runs lints || phase "rustdoc" env RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps
    ! runs simulator || phase "mutants" simulator -- "${mutant_tests[@]}"
    ! runs compatibility || phase "build the previous release" scripts/upgrade.sh --build-only "$previous_release"
}

# These phases need the whole machine.
last_phases() {
    "$ci" || return 0
    ! runs processes || phase "tests that need root" root_tests
    if runs faults; then
        phase "faults" scripts/faults.sh --quick
        phase "Helm chart" scripts/kubernetes.sh --quick
    fi
    ! runs compatibility || phase "upgrade from the previous release" scripts/upgrade.sh "$previous_release"
    "$full" || return 0
    ! runs cores || QUORATE_TRIALS=100 phase "many power cuts" cargo_test --test power_cuts
    if runs faults; then
        QUORATE_TRIALS=10 phase "many operators" root_tests
        phase "all faults" scripts/faults.sh
        phase "all steps of the Helm chart" scripts/kubernetes.sh
        phase "Kubernetes on Quorate" scripts/demo-kubernetes.sh
    fi
    if runs compatibility; then
        phase "Kubernetes' storage tests" scripts/kubernetes-storage.sh
        phase "upgrade from the oldest release" scripts/upgrade.sh
        phase "install from git" scripts/outside.sh
    fi
}

set_up
command -v openssl >/dev/null || install_packages "OpenSSL" openssl
if "$ci" && runs processes; then
    set_up_browser
    set_up_s3
    set_up_prometheus
    set_up_packaging
fi
if "$ci" && runs lints compatibility faults; then
    set_up_go
fi
! runs compatibility || set_up_java
if [ $# -gt 0 ]; then
    cargo test --locked --workspace --no-fail-fast "$@"
    exit
fi

begin_phases
phase_row ok "$SECONDS" "set up"
! runs processes compatibility faults || phase "build the program" build
# The simulator compiles on one core, and in another profile's directory.
start_lane 0 build_simulator
! runs cores processes faults || phase "build the tests" build_tests
wait_for_lanes
phases_passed || end_phases
if runs processes compatibility faults; then
    QUORATE_PROGRAM="$(realpath "$QUORATE")"
    export QUORATE_PROGRAM QUORATE_EXAMPLES="$CARGO_TARGET_DIR/debug/examples"
fi

choose_tests
find_targets
start_lane 0 loopback_lane
start_lane 19 compute_lane
cluster_lane
wait_for_lanes
last_phases
end_phases
