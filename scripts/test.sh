#!/usr/bin/env bash
# Runs the checks and tests, and prints the time of each phase. Installs what is missing.
#
# By default: lints, unit and core tests, seed sweeps and process tests.
#   --ci     also the tests that need root, a browser or other programs, the mutants, short forms
#            of the compatibility suites and fault tests, and a rolling upgrade
#   --full   also the long forms
#
# Further arguments go to `cargo test --workspace`, which then runs instead of the phases.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/phases.sh
. "$QUORATE_ROOT/scripts/lib/phases.sh"

previous_release=b549c41e
mutant_tests=(mutants_are_noticed pinned_cases_show_their_bugs)

ci=false full=false
while [ $# -gt 0 ]; do
    case "$1" in
    --ci) ci=true ;;
    --full) ci=true full=true ;;
    -h | --help) sed -n '2,9s/^# \{0,1\}//p' "$0" && exit ;;
    *) break ;;
    esac
    shift
done

cargo_test() { cargo test --locked --workspace --no-fail-fast "$@"; }

simulator() { cargo test --locked --release -p quorate-simulator -p quorate-cli --test sim "$@"; }

# Sorts the test targets into those that run servers, and so have timeouts, and those that only compute.
find_targets() {
    local file name
    loopback_targets=() core_targets=()
    for file in {*,*/*}/tests/{*.rs,*/main.rs}; do
        name="$(basename "${file%/main.rs}" .rs)"
        case "$name" in
        sim) ;;
        engine | node | scripted | shell) loopback_targets+=(--test "$name") ;;
        *) core_targets+=(--test "$name") ;;
        esac
    done
}

# The process tests run the SDK's examples, and faults.sh runs the last one.
build_tests() {
    cargo build --locked --workspace --tests --example={counter,lease,configuration,booking,transfer,faults}
}

root_tests() {
    local runner=()
    if [ "$(id -u)" -ne 0 ] && sudo -n true; then
        runner=(--config "target.'cfg(unix)'.runner = 'sudo -n --preserve-env'")
    fi
    cargo_test ${runner[@]+"${runner[@]}"} --test process -- --include-ignored disk::
}

# These phases spend much of their time waiting for servers.
server_phases() {
    phase "unit and loopback tests" cargo_test --lib --bins "${loopback_targets[@]}"
    if ! "$ci"; then
        phase "process tests" cargo_test --test process
        return
    fi
    phase "process tests" cargo_test --test process -- --include-ignored \
        --skip disk:: --skip upgrade:: --skip crashed_clients::crashing_client
    if "$full"; then
        phase "compatibility suites" scripts/compat.sh
    else
        phase "compatibility suites" scripts/compat.sh --quick
    fi
}

# These phases use the CPU time that the others leave. Those that lock the dev profile's build
# directory come last, when the process tests have started.
compute_phases() {
    if "$ci"; then
        phase "core tests" cargo_test "${core_targets[@]}" -- --include-ignored
    else
        phase "core tests" cargo_test "${core_targets[@]}"
    fi
    phase "build the simulator" simulator --no-run
    phase "seed sweeps" simulator -- "${mutant_tests[@]/#/--skip=}"
    phase "clippy" lint_rust
    phase "doc tests" cargo_test --doc
    "$ci" || return 0
    phase "build etcd" build_etcd
    phase "fetch Kubernetes" scripts/kubernetes.sh --fetch
    phase "rustdoc" env RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps
    phase "mutants" simulator -- "${mutant_tests[@]}"
    phase "build the previous release" scripts/upgrade.sh --build-only "$previous_release"
}

set_up
command -v openssl >/dev/null || install_packages "OpenSSL" openssl
if "$ci"; then
    set_up_browser
    set_up_s3
    set_up_prometheus
    set_up_packaging
    set_up_go
    set_up_java
fi
if [ $# -gt 0 ]; then
    cargo_test "$@"
    exit
fi

begin_phases
phase_row ok "$SECONDS" "set up"
phase "format and script lints" lint_text
if "$ci"; then
    phase "Go and Python lints" lint_compat
fi
phases_passed || end_phases
phase "build the program" build
phase "build the tests" build_tests
phases_passed || end_phases
QUORATE_PROGRAM="$(realpath "$QUORATE")"
export QUORATE_PROGRAM QUORATE_EXAMPLES="$CARGO_TARGET_DIR/debug/examples"

find_targets
run_with_background server_phases compute_phases
if "$ci"; then
    phase "tests that need root" root_tests
    phase "faults" scripts/faults.sh --quick
    phase "Helm chart" scripts/kubernetes.sh --quick
    phase "upgrade from the previous release" scripts/upgrade.sh "$previous_release"
fi
if "$full"; then
    phase "many power cuts" env QUORATE_TRIALS=100 cargo test --locked --workspace --test power_cuts
    phase "all faults" scripts/faults.sh
    phase "all steps of the Helm chart" scripts/kubernetes.sh
    phase "Kubernetes on Quorate" scripts/demo-kubernetes.sh
    phase "upgrade from the oldest release" scripts/upgrade.sh
    phase "install from git" scripts/outside.sh
fi
end_phases
