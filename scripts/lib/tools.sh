# shellcheck shell=bash
# Finds or installs the tools of builds and tests. Sourced by common.sh.
#
# If a tool cannot be installed, the script ends with its name and with advice. scripts/up.sh and the
# default tier of scripts/test.sh must work without root, and with macOS's bash 3.2 and BSD tools.

set_up_build_tools() {
    set_up_rust
    # On macOS, c++ exists even if the compiler is not installed.
    c++ --version >/dev/null 2>&1 || install_packages "a C++ compiler" g++
    c++ -std=c++20 -fsyntax-only -x c++ /dev/null ||
        fail "c++ lacks C++20, which RocksDB needs: install GCC 11 or newer"
    need_program ar binutils
    set_up_libclang
}

# Provides the tools of all phases that scripts/test.sh will run, before anything is compiled.
# shellcheck disable=SC2154 # That script defines $ci, $full and `runs`.
set_up_test_tools() {
    set_up_rust
    if runs lints; then
        need_component rustfmt
        ! "$ci" || need_component clippy
        set_up_shellcheck
    fi
    ! runs cores processes || set_up_openssl
    if runs processes; then
        need_program realpath coreutils
        [ "$(uname)" = Darwin ] || need_program sha256sum coreutils
        need_program script bsdutils
        need_program tar tar
        need_program gzip gzip
    fi
    "$ci" || return 0

    ! runs faults || set_up_fault_tools
    if runs processes; then
        if [ "$(uname)" = Linux ]; then
            need_program mount mount
            need_program unshare util-linux
            need_program btrfs btrfs-progs
        fi
        need_program chromedriver chromium chromium-driver
        need_program haproxy haproxy
        set_up_s3
        set_up_prometheus
        set_up_packaging
    fi
    if runs lints compatibility; then
        set_up_venv "$COMPAT_VENV"
        set_up_go
    fi
    if runs compatibility; then
        need_program git git
        need_program tar tar
        need_program timeout coreutils
        set_up_java
        set_up_raw_client
        if "$full" && ! pkg-config --exists openssl 2>/dev/null; then
            install_packages "OpenSSL's development package" libssl-dev pkg-config
        fi
    fi
    if "$full" && runs compatibility && can_check_platforms; then
        need_conda
        set_up_arm_tools
    fi
    if "$full" && runs faults; then
        # shellcheck source=scripts/lib/kubernetes.sh
        . "$QUORATE_ROOT/scripts/lib/kubernetes.sh"
        set_up_kubernetes
    fi
    if runs lints; then
        set_up_python_linters
        # Without conda, mdBook is compiled, so it comes after every other check.
        set_up_build_tools
        set_up_mdbook
    fi
}

set_up_rust() {
    # rustup selects the compiler by the working directory.
    cd "$QUORATE_ROOT" || exit
    if ! command -v cargo >/dev/null; then
        fail "Rust is missing: install it from https://rustup.rs (1.100 or newer) and run this again"
    fi
    set_up_pinned_rust
    local version
    version="$(rustc --version | awk '{ split($2, part, "."); print part[1] * 1000 + part[2] }')"
    if [ "$version" -lt 1100 ]; then
        fail "Rust is too old ($(rustc --version)): install 1.100 or newer from https://rustup.rs"
    fi
}

# Provides the compiler that rust-toolchain.toml names in the working directory. Not every
# configuration of rustup installs it by itself.
set_up_pinned_rust() {
    rustc --version >/dev/null 2>&1 || rustup toolchain install >&2 ||
        fail "cannot install the compiler in rust-toolchain.toml: set RUSTUP_TOOLCHAIN to one of 'rustup toolchain list'"
}

# Fails unless the Rust component $1, rustfmt or clippy, is installed.
need_component() {
    cargo "${1#rust}" --version >/dev/null 2>&1 || fail "$1 is missing: run 'rustup component add $1'"
}

# Provides libclang, with which bindgen reads RocksDB's header. A system-wide installation also serves
# plain cargo and editors, so it is preferred if it needs no password.
set_up_libclang() {
    have_libclang && return
    local dir="$QUORATE_CACHE/libclang" library_dirs headers
    if [ ! -e "$dir/complete" ]; then
        if [ "$(id -u)" -eq 0 ] || sudo -n true 2>/dev/null; then
            apt_install libclang-dev && return
        fi
        unpack_packages "$dir" libclang-dev || conda_create "$dir" libclang=18 clang-18 ||
            fail_missing libclang libclang-dev
        touch "$dir/complete"
    fi
    if [ -d "$dir/conda-meta" ]; then
        library_dirs=("$dir/lib") headers=("$dir"/lib/clang/*/include)
    else
        # The cache has only those packages that the system lacks.
        library_dirs=("$dir"/usr/lib/*-linux-gnu*) headers=("$dir"/usr/lib/llvm-*/lib/clang/*/include)
        export LD_LIBRARY_PATH="${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}${library_dirs[0]}"
        compgen -G "${library_dirs[0]}/libclang-[0-9]*.so.*" >/dev/null || library_dirs=("${library_dirs[0]#"$dir"}")
        [ -d "${headers[0]}" ] || headers=(/usr/lib/llvm-*/lib/clang/*/include)
    fi
    export LIBCLANG_PATH="${library_dirs[0]}"
    export BINDGEN_EXTRA_CLANG_ARGS="${BINDGEN_EXTRA_CLANG_ARGS:-} -isystem \"${headers[0]}\""
}

# Checks for libclang itself (LLVM's libclang-cpp is a different library) and for its headers.
# The bare library, which other programs pull in, cannot parse RocksDB's header.
have_libclang() {
    [ -z "${LIBCLANG_PATH:-}" ] || return 0
    local dir has_headers=false
    if [ "$(uname)" = Darwin ]; then
        [ -f "$(dirname "$(xcrun --find clang)")/../lib/libclang.dylib" ]
        return
    fi
    for dir in /usr/lib/llvm-*/lib/clang /usr/lib/clang /usr/lib64/clang; do
        compgen -G "$dir/*/include/stddef.h" >/dev/null && has_headers=true
    done
    "$has_headers" || return 1
    for dir in /usr/lib/llvm-*/lib /usr/lib/*-linux-gnu /usr/lib64 /usr/lib64/llvm*/lib /usr/lib; do
        compgen -G "$dir/libclang.so*" >/dev/null && return 0
        compgen -G "$dir/libclang-[0-9]*.so*" >/dev/null && return 0
    done
    return 1
}

set_up_shellcheck() {
    local dir="$QUORATE_CACHE/shellcheck"
    export PATH="$PATH:$dir/usr/bin:$dir/bin"
    shellcheck --version >/dev/null 2>&1 && return
    { unpack_packages "$dir" shellcheck && "$dir/usr/bin/shellcheck" --version >/dev/null; } ||
        conda_create "$dir" shellcheck || fail_missing ShellCheck shellcheck
    hash -r
}

# The certificate tests use options that OpenSSL 1 and macOS's LibreSSL lack.
have_openssl() { [[ "$(openssl version 2>/dev/null)" == "OpenSSL "[3-9]* ]]; }

set_up_openssl() {
    have_openssl && return
    local dir="$QUORATE_CACHE/openssl"
    export PATH="$dir/bin:$PATH"
    have_openssl || conda_create "$dir" openssl=3 || apt_install openssl || true
    hash -r
    have_openssl || fail_missing "OpenSSL 3" openssl
}

set_up_fault_tools() {
    [ "$(uname)" = Linux ] || fail "the fault tests need Linux, for its network namespaces"
    (as_root true) 2>/dev/null || fail "the fault tests need root or sudo, for network namespaces"
    export PATH="$PATH:/usr/sbin:/sbin"
    need_program ip iproute2
    need_program nft nftables
    need_program mkfs.ext4 e2fsprogs
    need_program nsenter util-linux
    need_program mount mount
    set_up_go
}

# Installs the tools for the test of the Debian package. That test is skipped without dpkg.
set_up_packaging() {
    command -v dpkg >/dev/null || return 0
    need_program dpkg-shlibdeps dpkg-dev
    need_program fakeroot fakeroot
    need_program systemd-analyze systemd
}

# Succeeds if scripts/platforms.sh can run on this machine.
can_check_platforms() { [ "$(uname -sm)" = "Linux x86_64" ]; }

need_conda() { conda_client >/dev/null || fail "needs micromamba, mamba or conda on the PATH"; }

set_up_arm_tools() {
    need_program aarch64-linux-gnu-g++ g++-aarch64-linux-gnu
    need_program qemu-aarch64 qemu-user
}

# Succeeds if the interpreter $1 is recent enough for the package and the scripts.
have_python() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; }

# Puts a suitable python3 on the PATH: the installed one, or conda-forge's.
set_up_python() {
    have_python python3 && return
    local dir="$QUORATE_CACHE/python"
    have_python "$dir/bin/python3" || conda_create "$dir" python=3.15 pip ||
        fail "Python 3.15 or newer is missing: install it from https://www.python.org, and run this again"
    export PATH="$dir/bin:$PATH"
}

# Creates the Python environment $1, unless it exists with a suitable interpreter.
set_up_venv() {
    [ -x "$1/bin/pip" ] && have_python "$1/bin/python" && return
    set_up_python
    python3 -c 'import ensurepip, venv' >/dev/null 2>&1 || install_packages "Python with venv" python3-venv
    python3 -m venv --clear "$1"
}

# Backups are tested against moto, an S3 server. QUORATE_MOTO names an existing installation.
set_up_s3() {
    [ -z "${QUORATE_MOTO:-}" ] || return 0
    local venv="$QUORATE_CACHE/moto-venv"
    export QUORATE_MOTO="$venv/bin/moto_server"
    "$QUORATE_MOTO" --help >/dev/null 2>&1 && return
    set_up_venv "$venv"
    say "fetching moto, an S3 server"
    "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile 'moto[s3]==5.2.7' flask flask-cors
}

# The metrics and the dashboard are tested with Prometheus and promtool. Their packages are unpacked
# into the cache, because installing them would start a service.
set_up_prometheus() {
    local dir="$QUORATE_CACHE" program
    export PATH="$PATH:$dir/prometheus/usr/bin:$dir/promtool/usr/bin"
    # Newer distributions package promtool separately.
    for program in prometheus promtool; do
        command -v "$program" >/dev/null || unpack_packages "$dir/$program" "$program" ||
            fail_missing "$program" prometheus
    done
}

set_up_mdbook() {
    local version=0.5.2
    local dir="$QUORATE_CACHE/mdbook-$version"
    export PATH="$PATH:$dir/bin"
    command -v mdbook >/dev/null && return
    conda_create "$dir" "mdbook=$version" && return
    command -v cargo >/dev/null || fail "mdBook is missing: put mdbook, micromamba or cargo on the PATH"
    say "building mdBook $version"
    cargo install --locked --root "$dir" --version "$version" mdbook
}

# Installs Debian packages unless a program is on the PATH. $1: the program, then the packages.
need_program() { command -v "$1" >/dev/null || install_packages "$@"; }

# Installs Debian packages, or fails with advice. $1: the tool's name, then the packages.
install_packages() { apt_install "${@:2}" || fail_missing "$@"; }

# Fails with the commands that install a tool. $1: the tool's name, then its Debian packages.
fail_missing() {
    local tool="$1" fedora="$2" arch="$2" macos="brew install $2"
    shift
    case "$1" in
    g++) fedora=gcc-c++ arch=gcc macos="xcode-select --install" ;;
    libclang-dev) fedora=clang-devel arch=clang macos="xcode-select --install" ;;
    binutils) macos="xcode-select --install" ;;
    shellcheck) fedora=ShellCheck ;;
    python3-venv) fedora=python3 arch=python macos="brew install python" ;;
    default-jdk-headless) fedora=java-devel arch=jdk-openjdk macos="brew install --cask temurin" ;;
    libssl-dev) fedora="openssl-devel pkgconf" arch="openssl pkgconf" macos="brew install openssl pkgconf" ;;
    chromium) fedora="chromium chromedriver" macos="brew install --cask google-chrome chromedriver" ;;
    dpkg-dev) arch=dpkg macos="brew install dpkg" ;;
    iproute2) fedora=iproute macos="" ;;
    bsdutils) fedora=/usr/bin/script arch=util-linux macos="" ;;
    mount | util-linux) fedora=util-linux arch=util-linux macos="" ;;
    btrfs-progs | e2fsprogs | nftables | systemd | tar) macos="" ;;
    esac
    fail "$tool is missing. Install it, or ask an administrator to, and run this again:
  Debian, Ubuntu  sudo apt-get install $*
  Fedora, RHEL    sudo dnf install $fedora
  Arch            sudo pacman -S $arch${macos:+
  macOS           $macos}"
}

# The functions below return a failure if their method is unavailable. They run in conditions, where
# `set -e` does not apply, so every step is checked.

apt_install() {
    command -v apt-get >/dev/null && (as_root true) 2>/dev/null || return
    say "installing $*"
    # Automatic updates, or another script, may hold dpkg's lock.
    local install=(env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends
        -o DPkg::Lock::Timeout=300 "$@")
    as_root "${install[@]}" >&2 || { as_root apt-get update && as_root "${install[@]}"; } >&2
}

# Replaces the directory $1 with the files of the Debian package $2, and of those of its dependencies
# that are not installed. Needs no root.
unpack_packages() (
    command -v apt-get >/dev/null || exit
    say "unpacking $2 into $1"
    mkdir -p "$(dirname "$1")" && scratch="$(mktemp -d "$1.XXXXXX")" || exit
    trap 'rm -rf "$scratch"' EXIT
    cd "$scratch" || exit
    if ! download_packages "$2" 2>/dev/null; then
        # The system's package lists are missing or stale, and updating them would need root.
        options=(-o "Dir::State::Lists=$PWD/apt/lists" -o "Dir::Cache=$PWD/apt")
        rm -f ./*.deb && mkdir -p apt/{lists,archives}/partial || exit
        apt-get "${options[@]}" update >&2 && download_packages "$2" "${options[@]}" || exit
    fi
    for package in ./*.deb; do
        dpkg-deb --extract "$package" files || exit
    done
    rm -rf "$1" && mv files "$1"
)

# Downloads the package $1 and its missing dependencies. Further arguments are options of apt-get.
download_packages() {
    local package="$1" plan
    shift
    plan="$(apt-get "$@" --simulate --no-install-recommends install "$package")" || return
    # Skip upgrades, which name the installed version in brackets: they would shadow system libraries.
    awk -v package="$package" '$1 == "Inst" && $2 != package && $3 !~ /^\[/ { print $2 }' <<<"$plan" |
        xargs apt-get "$@" download "$package" >&2
}

conda_client() { type -P micromamba || type -P mamba || type -P conda; }

# Replaces the directory $1 with an environment of the conda-forge packages that follow.
conda_create() {
    local prefix="$1" conda
    shift
    conda="$(conda_client)" || return
    say "fetching from conda-forge: $*"
    rm -rf "$prefix" && mkdir -p "$(dirname "$prefix")" &&
        "$conda" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$@" >&2
}
