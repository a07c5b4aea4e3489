# shellcheck shell=bash
# Provides one static RocksDB library for every Cargo profile and checkout. Sourced by common.sh.
#
# The library comes from conda-forge if a conda client is installed and has the version that
# librocksdb-sys bundles. Otherwise the bundled source is compiled. Either way it is linked
# statically, so the program needs nothing from conda at run time.
#
#   QUORATE_ROCKSDB=source   always compile the bundled source
#   ROCKSDB_LIB_DIR          use the library in this directory as it is

# Prints the librocksdb-sys version of the checkout $1, such as 0.19.0+11.8.1.
rocksdb_crate_version() {
    sed -n '/^name = "librocksdb-sys"$/{n;s/^version = "\(.*\)"$/\1/p;}' "$1/Cargo.lock"
}

rocksdb_cache() { printf '%s\n' "$QUORATE_CACHE/rocksdb/$(rocksdb_crate_version "$QUORATE_ROOT")-$(uname -m)"; }

# Prints the cache's name for a compiled library. It depends on the flags, so that a library that was
# compiled without one of them is not reused.
rocksdb_source_kind() {
    echo "source-$(sed -n '/^CXXFLAGS/p' "$QUORATE_ROOT/.cargo/config.toml" | cksum | cut -d' ' -f1)"
}

# Prints conda's name for this platform. Fails if the prebuilt library cannot be used on it.
prebuilt_rocksdb_platform() {
    getconf GNU_LIBC_VERSION >/dev/null 2>&1 || return
    case "$(uname -sm)" in
    "Linux x86_64") echo linux-64 ;;
    "Linux aarch64") echo linux-aarch64 ;;
    *) return 1 ;;
    esac
}

# Says how to avoid compiling RocksDB, if only a conda client is missing for that.
advise_on_rocksdb() {
    local base
    base="$(rocksdb_cache)"
    if [ -n "${ROCKSDB_LIB_DIR:-}${QUORATE_ROCKSDB:-}" ] || conda_client >/dev/null ||
        ! prebuilt_rocksdb_platform >/dev/null ||
        [ -f "$base/prebuilt/librocksdb.a" ] || [ -f "$base/$(rocksdb_source_kind)/librocksdb.a" ]; then
        return
    fi
    say "To avoid compiling RocksDB (up to half an hour), press Ctrl-C, put micromamba, mamba or conda on the
PATH, and run this again: it then downloads a prebuilt RocksDB. micromamba is one file and needs no root:
  https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
    # The output of the build would scroll the advice away.
    if [ -t 2 ]; then
        say "Continuing in 10 seconds (QUORATE_ROCKSDB=source skips this advice)."
        sleep 10
    fi
}

# Exports the variables that make librocksdb-sys link the cached library. Creates it if needed.
set_up_rocksdb() {
    [ -z "${ROCKSDB_LIB_DIR:-}" ] || return 0
    local version base compiled kinds kind
    compiled="$(rocksdb_source_kind)"
    version="$(rocksdb_crate_version "$QUORATE_ROOT")"
    base="$(rocksdb_cache)"
    case "${QUORATE_ROCKSDB:-}" in
    "") kinds=(prebuilt "$compiled") ;;
    source) kinds=("$compiled") ;;
    *) fail "QUORATE_ROCKSDB must be 'source' or unset, not '$QUORATE_ROCKSDB'" ;;
    esac
    for kind in "${kinds[@]}"; do
        if [ -f "$base/$kind/librocksdb.a" ]; then
            export ROCKSDB_LIB_DIR="$base/$kind" ROCKSDB_STATIC=1
            return
        fi
    done

    mkdir -p "$base"
    local scratch
    scratch="$(mktemp -d "$base/scratch.XXXXXX")"
    if [ "${kinds[0]}" = prebuilt ] && fetch_rocksdb "${version#*+}" "$scratch"; then
        kind=prebuilt
    else
        kind="$compiled"
        compile_rocksdb "$base/build" "$scratch"
    fi
    # The rename is atomic, so an interrupted run leaves no partial library.
    mkdir -p "$base/$kind"
    mv "$scratch/librocksdb.a" "$base/$kind/librocksdb.a"
    rm -rf "$scratch" "$base/build"
    export ROCKSDB_LIB_DIR="$base/$kind" ROCKSDB_STATIC=1
}

# Compiles the bundled source in the Cargo target directory $1, and leaves librocksdb.a in $2.
compile_rocksdb() {
    say "compiling RocksDB once, which takes 11 to 30 minutes on 2 cores"
    (cd "$QUORATE_ROOT" && cargo build --locked --release --target-dir "$1" -p librocksdb-sys)
    cp "$1"/release/build/librocksdb-sys/*/out/librocksdb.a "$2/librocksdb.a"
}

# Builds $2/librocksdb.a from conda-forge's RocksDB $1. Returns 1 if that is not possible.
fetch_rocksdb() {
    local version="$1" scratch="$2" platform
    platform="$(prebuilt_rocksdb_platform)" && conda_client >/dev/null || return 1
    say "fetching RocksDB $version from conda-forge"
    if ! {
        conda_create "$scratch/env" "rocksdb=$version=*default" zstd-static zlib "libstdcxx-devel_$platform" &&
            link_rocksdb_statically "$scratch"
    } >"$scratch/log" 2>&1; then
        say "the prebuilt RocksDB cannot be used:"
        tail -n 5 "$scratch/log" >&2
        return 1
    fi
}

# Merges conda-forge's archive in $1/env with its dependencies into $1/librocksdb.a, and tests it.
# `set -e` does not apply inside a condition, so every step is checked.
link_rocksdb_statically() (
    manifest="$(cd "$QUORATE_ROOT" && cargo metadata --locked --format-version 1 |
        grep -o '[^"]*/librocksdb-sys-[^/"]*/Cargo.toml')" || exit
    crate="$(dirname "$manifest")"
    cd "$1" || exit
    flags=(-c -O3 -fPIC -DNDEBUG -std=c++20)
    # conda-forge builds for baseline processors. Compile CRC-32C with the flags of .cargo/config.toml.
    read -ra crc_flags < <(sed -n "s/^CXXFLAGS_$(uname -m)_unknown_linux_gnu = \"\(.*\)\"/\1/p" \
        "$QUORATE_ROOT/.cargo/config.toml")
    # Without getauxval, RocksDB assumes that an Arm processor lacks the instructions.
    crc_flags+=(-DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_AUXV_GETAUXVAL_PRESENT)
    for file in crc32c.cc crc32c_arm64.cc; do
        c++ "${flags[@]}" "${crc_flags[@]}" -I"$crate/rocksdb" -I"$crate/rocksdb/include" \
            "$crate/rocksdb/util/$file" -o "$file.o" || exit
    done
    # Its RocksDB refers to Snappy, of which it has no static build. Quorate itself only uses LZ4.
    # The bundled Snappy lacks one overload of later versions.
    cat >snappy.cc <<END
#include "snappy/snappy.cc"
#include "snappy/snappy-sinksource.cc"
namespace snappy {
size_t Compress(Source *from, Sink *to) { return Compress(from, to, CompressionOptions()); }
}
END
    c++ "${flags[@]}" -I"$crate" snappy.cc || exit
    # It also needs a newer libstdc++ than most systems have.
    cp env/lib/gcc/*/*/libstdc++.a stdcxx.a || exit
    ar -M <<SCRIPT || exit
CREATE librocksdb.a
ADDLIB env/lib/librocksdb.a
ADDMOD snappy.o
ADDLIB env/lib/libzstd.a
ADDLIB env/lib/libz.a
ADDLIB stdcxx.a
SAVE
END
SCRIPT
    strip --strip-debug librocksdb.a || exit
    ar rs librocksdb.a crc32c.cc.o crc32c_arm64.cc.o || exit

    cat >probe.c <<END
#include <rocksdb/c.h>
int main(void) {
    char *error = 0;
    rocksdb_options_t *options = rocksdb_options_create();
    rocksdb_options_set_create_if_missing(options, 1);
    rocksdb_t *db = rocksdb_open(options, "probe-db", &error);
    if (db) rocksdb_close(db);
    return error != 0;
}
END
    # In the program, the crate lz4-sys provides LZ4.
    cc -I"$crate/rocksdb/include" probe.c librocksdb.a env/lib/liblz4.so -lm -lpthread -ldl -o probe &&
        LD_LIBRARY_PATH=env/lib ./probe
)
