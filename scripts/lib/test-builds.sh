# shellcheck shell=bash
# Builds and runs tests on the libraries of the release program (docs/testing.md#builds). Sourced,
# not run.

# Each of these builds has a function `cargo_BUILD`.
# shellcheck disable=SC2034 # scripts/test.sh uses it.
test_builds=(real_time store virtual_time)
virtual_time_packages=(quorate-client quorate-server quorate-store)
real_time_selection=(--workspace "${virtual_time_packages[@]/#/--exclude=}")

# At level "s", the simulator compiles faster and runs slower, which pays only for a few seeds.
simulator_level=3

# Prints the build that has the integration tests of the package in the directory $1.
build_of() {
    if [ "$1" = store ]; then
        echo store
    elif [[ " ${virtual_time_packages[*]} " == *" quorate-${1##*/} "* ]]; then
        echo virtual_time
    else
        echo real_time
    fi
}

# Runs the Cargo command $1 with the tests' configuration.
cargo_for_tests() {
    # The variable would replace the configured wrapper.
    env -u RUSTC_WRAPPER cargo "$1" --locked --release --config .cargo/tests.toml "${@:2}"
}

# Runs the Cargo command $1 on the packages whose tests link the program's own libraries.
cargo_real_time() {
    cargo_for_tests "$1" --config "profile.release.package.quorate-simulator.opt-level=$simulator_level" \
        "${real_time_selection[@]}" "${@:2}"
}

# Runs the Cargo command $1 on the packages whose tests pause tokio's clock. Selecting the process
# tests as well gives all other dependencies the features that they have in cargo_real_time.
cargo_virtual_time() {
    cargo_for_tests "$1" --config .cargo/virtual-time.toml "${virtual_time_packages[@]/#/--package=}" \
        --package quorate-process-tests "${@:2}"
}

# Runs the Cargo command $1 on the store without virtual time, which only its unit tests need.
cargo_store() {
    cargo_for_tests "$1" --no-default-features --package quorate-store --package quorate-process-tests "${@:2}"
}

# Prints each crate that `cargo tree` finds with these arguments, and its features.
crate_features() { cargo tree --locked --prefix none --format '{p} {f}' "$@" | sed 's/ (\*)$//' | sort -u; }

# Fails if the program has tokio's test feature, or if a test changes the features of one of the
# program's dependencies, which would compile every library above it again.
lint_features() {
    local program tests changed
    program="$(crate_features --package quorate-cli --edges normal,build)"
    tests="$(crate_features "${real_time_selection[@]}")"
    ! grep test-util <<<"$program" || fail "the program must not have a test feature"
    changed="$(comm -23 <(echo "$program") <(echo "$tests") | sed '/^regex-/d')"
    [ -z "$changed" ] || fail "tests enable further features of these crates; enable them in cli/Cargo.toml too:
$changed"
}
