# shellcheck shell=bash
# Helpers that the scripts share: the build directory, installing prerequisites, and building.
# Sourced, not run.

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

# Installs Debian packages, or prints instructions on other systems. $1: a description, then packages.
install_packages() {
    local description="$1"
    shift
    if ! command -v apt-get >/dev/null; then
        fail "$description is missing. Install it and run this again:
  Fedora, RHEL   sudo dnf install clang-devel gcc-c++
  Arch           sudo pacman -S clang gcc
  macOS          brew install llvm   (then: export LIBCLANG_PATH=\"\$(brew --prefix llvm)/lib\")"
    fi
    say "installing $*"
    if ! as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$@" >&2; then
        as_root apt-get update >&2
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$@" >&2
    fi
}

# Checks for libclang itself (LLVM's libclang-cpp is a different library) and for its headers.
# The bare library, which other programs pull in, cannot parse any C++ file.
have_libclang() {
    [ -n "${LIBCLANG_PATH:-}" ] && return 0
    local clang_dir headers=""
    for clang_dir in /usr/lib/llvm-*/lib/clang /usr/lib/clang /usr/lib64/clang \
        /opt/homebrew/opt/llvm/lib/clang /usr/local/opt/llvm/lib/clang \
        /Library/Developer/CommandLineTools/usr/lib/clang; do
        compgen -G "$clang_dir/*/include/stddef.h" >/dev/null && headers=yes
    done
    [ -n "$headers" ] || return 1
    for clang_dir in /usr/lib/llvm-*/lib /usr/lib/*-linux-gnu /usr/lib64 /usr/lib64/llvm*/lib /usr/lib \
        /opt/homebrew/opt/llvm/lib /usr/local/opt/llvm/lib; do
        compgen -G "$clang_dir/libclang.so*" >/dev/null && return 0
        compgen -G "$clang_dir/libclang-[0-9]*.so*" >/dev/null && return 0
        compgen -G "$clang_dir/libclang.dylib" >/dev/null && return 0
    done
    return 1
}

# Installs the prerequisites of a build.
set_up() {
    cd "$QUORATE_ROOT" || exit
    advise_on_rocksdb
    if ! command -v cargo >/dev/null; then
        fail "Rust is missing: install it from https://rustup.rs (1.88 or newer) and run this again"
    fi
    # Not every configuration of rustup installs the compiler of rust-toolchain.toml by itself.
    rustc --version >/dev/null 2>&1 || rustup toolchain install >&2 ||
        fail "cannot install the compiler in rust-toolchain.toml: set RUSTUP_TOOLCHAIN to one of 'rustup toolchain list'"
    local version
    version="$(rustc --version | awk '{ split($2, part, "."); print part[1] * 1000 + part[2] }')"
    if [ "$version" -lt 1088 ]; then
        fail "Rust is too old ($(rustc --version)): install 1.88 or newer from https://rustup.rs"
    fi
    if ! command -v c++ >/dev/null; then
        install_packages "a C++ compiler" g++
    fi
    if ! have_libclang; then
        install_packages "libclang" libclang-dev
    fi
    mkdir -p "$CARGO_TARGET_DIR"
    own_build
    set_up_rocksdb
}

# Runs the checks that compile nothing.
lint_text() {
    need_component fmt
    set_up_shellcheck
    cargo fmt --all --check
    shellcheck --external-sources scripts/*.sh scripts/lib/*.sh
    scripts/licences.sh
}

lint_rust() {
    need_component clippy
    cargo clippy --locked --workspace --all-targets -- -D warnings
    # The workspace's builds enable features that an application's build of the SDK lacks.
    cargo clippy --locked -p quorate-client --lib -- -D warnings
    local crates
    crates="$(cargo tree --locked -p quorate-client --edges normal,build --prefix none)"
    ! grep -E '^(axum|x509-parser) ' <<<"$crates" || fail "the SDK must not depend on these crates"
}

need_component() {
    cargo "$1" --version >/dev/null 2>&1 || fail "cargo $1 is missing: rustup component add rustfmt clippy"
}

# Unpacks ShellCheck into the cache, which needs no root.
set_up_shellcheck() {
    local dir="$QUORATE_CACHE/shellcheck"
    export PATH="$PATH:$dir/usr/bin"
    command -v shellcheck >/dev/null && return
    command -v apt-get >/dev/null || fail "the lints need shellcheck on the PATH: install it"
    rm -rf "$dir" && mkdir -p "$dir"
    unpack_package shellcheck "$dir"
}

# The console is tested in a real browser.
set_up_browser() {
    command -v chromedriver >/dev/null && return
    command -v apt-get >/dev/null ||
        fail "the console's test needs Chromium and its chromedriver on the PATH: install them"
    install_packages "Chromium" chromium chromium-driver
}

# Installs the tools for the test of the Debian package. That test is skipped without dpkg.
set_up_packaging() {
    command -v dpkg >/dev/null || return 0
    command -v dpkg-shlibdeps >/dev/null || install_packages "dpkg-shlibdeps" dpkg-dev
    command -v fakeroot >/dev/null || install_packages "fakeroot" fakeroot
    command -v systemd-analyze >/dev/null || install_packages "systemd-analyze" systemd
}

# Backups are tested against moto, an S3 server. QUORATE_MOTO names an existing installation.
set_up_s3() {
    [ -z "${QUORATE_MOTO:-}" ] || return 0
    local venv="$QUORATE_CACHE/moto-venv"
    export QUORATE_MOTO="$venv/bin/moto_server"
    "$QUORATE_MOTO" --help >/dev/null 2>&1 && return
    python3 -c 'import ensurepip, venv' >/dev/null 2>&1 || install_packages "Python with venv" python3-venv
    say "fetching moto, an S3 server"
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile 'moto[s3]==5.2.7' flask flask-cors
}

# The metrics and the dashboard are tested with Prometheus and promtool. Their packages are unpacked
# into the cache, because installing them would start a service.
set_up_prometheus() {
    local dir="$QUORATE_CACHE/prometheus" download
    export PATH="$PATH:$dir"
    command -v prometheus >/dev/null && command -v promtool >/dev/null && return
    command -v apt-get >/dev/null ||
        fail "the tests of the metrics need prometheus and promtool on the PATH: install them"
    say "fetching Prometheus"
    mkdir -p "$dir"
    download="$(mktemp -d "$dir/download.XXXXXX")"
    unpack_package prometheus "$download"
    # Newer distributions package promtool separately.
    [ -x "$download/usr/bin/promtool" ] || unpack_package promtool "$download"
    mv "$download"/usr/bin/{prometheus,promtool} "$dir"
    rm -rf "$download"
}

# Downloads the Debian package $1 and unpacks it into the directory $2, without installing it.
unpack_package() (
    cd "$2" || exit
    if ! apt-get download "$1" >&2; then
        # Updating the system's package lists would need root.
        mkdir -p apt/partial
        options=(-o "Dir::State::Lists=$PWD/apt" -o "Dir::Cache=$PWD/apt")
        apt-get "${options[@]}" update >&2
        apt-get "${options[@]}" download "$1" >&2
        rm -rf apt
    fi
    dpkg-deb --extract "$1"_*.deb .
)

# Cargo checks freshness only by file times, and checkouts share the build directory, so another
# checkout's artifacts could pass for ours. Remove them when the checkout changes, but keep those of
# third-party crates.
own_build() {
    local mark="$CARGO_TARGET_DIR/built-from"
    if [ "$(cat "$mark" 2>/dev/null)" != "$QUORATE_ROOT" ]; then
        rm -rf "$CARGO_TARGET_DIR"/*/.fingerprint/quorate-*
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
    command -v python3 >/dev/null || install_packages "Python" python3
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
