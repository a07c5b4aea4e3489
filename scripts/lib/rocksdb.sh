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

conda_client() { type -P micromamba || type -P mamba || type -P conda; }

supports_prebuilt_rocksdb() { [ "$(uname -sm)" = "Linux x86_64" ] && getconf GNU_LIBC_VERSION >/dev/null 2>&1; }

# Says how to avoid compiling RocksDB, if only a conda client is missing for that.
advise_on_rocksdb() {
    local base
    base="$(rocksdb_cache)"
    if [ -n "${ROCKSDB_LIB_DIR:-}${QUORATE_ROCKSDB:-}" ] || conda_client >/dev/null || ! supports_prebuilt_rocksdb ||
        [ -f "$base/prebuilt/librocksdb.a" ] || [ -f "$base/source/librocksdb.a" ]; then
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
    local version base kinds=(prebuilt source) kind
    version="$(rocksdb_crate_version "$QUORATE_ROOT")"
    base="$(rocksdb_cache)"
    case "${QUORATE_ROCKSDB:-}" in
    "") ;;
    source) kinds=(source) ;;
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
        kind=source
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
    cp "$1"/release/build/librocksdb-sys-*/out/librocksdb.a "$2/librocksdb.a"
}

# Builds $2/librocksdb.a from conda-forge's RocksDB $1. Returns 1 if that is not possible.
fetch_rocksdb() {
    local version="$1" scratch="$2" conda
    supports_prebuilt_rocksdb || return 1
    conda="$(conda_client)" || return 1
    say "fetching RocksDB $version from conda-forge"
    if ! {
        "$conda" create --yes --quiet --prefix "$scratch/env" --override-channels --channel conda-forge \
            "rocksdb=$version=*default" zstd-static zlib libstdcxx-devel_linux-64 &&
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
    # conda-forge builds for the x86-64 baseline, without the CRC32C instruction (.cargo/config.toml).
    c++ "${flags[@]}" -msse4.2 -mpclmul -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -I"$crate/rocksdb" \
        -I"$crate/rocksdb/include" "$crate/rocksdb/util/crc32c.cc" -o crc32c.cc.o || exit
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
DELETE crc32c.cc.o
ADDMOD crc32c.cc.o snappy.o
ADDLIB env/lib/libzstd.a
ADDLIB env/lib/libz.a
ADDLIB stdcxx.a
SAVE
END
SCRIPT
    strip --strip-debug librocksdb.a || exit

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
