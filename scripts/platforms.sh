#!/usr/bin/env bash
# Checks the platforms that an x86-64 Debian machine lacks. Needs a conda client, and installs the rest.
#
#   scripts/platforms.sh [CHECK...]      default: all three
#
#   oldest   type-check everything with the oldest Rust that Cargo.toml names
#   macos    type-check the program and the SDK for macOS on Arm
#   arm      build the program for Arm Linux, and run it under QEMU on data that x86-64 wrote
#
# QUORATE_PROGRAM names a prebuilt binary for x86-64.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/emulated-cluster.sh
. "$QUORATE_ROOT/scripts/lib/emulated-cluster.sh"

arm=aarch64-unknown-linux-gnu
macos=aarch64-apple-darwin
# The newest Rust with which these checks have run. It is older than the one that Cargo.toml names.
cross_version=1.96
platforms_cache="$QUORATE_CACHE/platforms"

checks=("$@")
[ $# -gt 0 ] || checks=(oldest macos arm)
for check in "${checks[@]}"; do
    case "$check" in
    oldest | macos | arm) ;;
    -h | --help) sed -n '2,10s/^# \{0,1\}//p' "$0" && exit ;;
    *) fail "unknown check '$check': see --help" ;;
    esac
done
can_check_platforms || fail "needs x86-64 Linux"
need_conda

# Selects conda-forge's Rust $1, and a build directory of its own. Further arguments are packages.
use_rust() {
    local dir="$platforms_cache/rust-$1"
    if [ ! -e "$dir/complete" ]; then
        conda_create "$dir" "rust=$1" "${@:2}" || fail "cannot fetch Rust $1 from conda-forge"
        touch "$dir/complete"
    fi
    export PATH="$dir/bin:$PATH" CARGO_TARGET_DIR="$platforms_cache/target-$1"
    # conda's compiler would otherwise link with its own C compiler.
    export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=cc
    mkdir -p "$CARGO_TARGET_DIR"
    own_build
    rustc --version >&2
}

use_cross_rust() {
    use_rust "$cross_version" "rust-src=$cross_version" "rust-std-$macos"
    # RocksDB's C header then needs only the headers that come with libclang, and none of the target's.
    export BINDGEN_EXTRA_CLANG_ARGS="${BINDGEN_EXTRA_CLANG_ARGS:-} -ffreestanding"
}

check_oldest() (
    oldest="$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)"
    [[ "$(rustc --version)" == "rustc $oldest."* ]] || use_rust "$oldest"
    cargo check --locked --keep-going --workspace --all-targets
    # The workspace enables features of dependencies that an application of the SDK lacks.
    cargo check --locked -p quorate-client
    cargo check --locked --manifest-path client/python/Cargo.toml
)

# Apple's headers are not available here, so no C code is compiled. A type check does not need it.
check_macos() (
    use_cross_rust
    export CC_aarch64_apple_darwin=true CXX_aarch64_apple_darwin=true AR_aarch64_apple_darwin=true
    # Debian's libclang finds its own headers only for Linux. RocksDB's bindings are the same for both.
    BINDGEN_EXTRA_CLANG_ARGS+=" --target=$arm"
    cargo check --locked --ignore-rust-version --target "$macos" -p quorate-cli --bin quorate
    cargo check --locked --ignore-rust-version --target "$macos" -p quorate-client
)

# Builds the program for Arm Linux, and prints its path.
build_for_arm() (
    use_cross_rust
    # The cached RocksDB is for x86-64. Optimising its source would take much longer, and test no more.
    unset ROCKSDB_LIB_DIR ROCKSDB_STATIC
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
    # The target's standard library is compiled too, because not every mirror of conda-forge has it.
    RUSTC_BOOTSTRAP=1 cargo build -Zbuild-std --locked --ignore-rust-version --release --target "$arm" \
        -p quorate-cli --bin quorate \
        --config profile.release.package.librocksdb-sys.opt-level=0 || exit
    printf '%s\n' "$CARGO_TARGET_DIR/$arm/release/quorate"
)

check_arm() (
    set_up_arm_tools
    program="$(build_for_arm)"
    build
    exchange_data_with qemu-aarch64 -L /usr/aarch64-linux-gnu "$program"
)

set_up
for check in "${checks[@]}"; do
    "check_$check"
    say "PASS $check"
done
