# shellcheck shell=bash
# Builds the etcd that benchmarks and tests compare with. Sourced by common.sh.

# Runs `go` in the module of the differential test, which pins etcd and shares compiled packages with it.
etcd_go() { CGO_ENABLED=0 go -C "$QUORATE_ROOT/tests/compat/etcd" "$@"; }

# Builds etcd from its Go module into the cache, unless it is there. Sets $etcd.
build_etcd() {
    local module=go.etcd.io/etcd/server/v3 version directory
    version="$(sed -n "s|^[[:space:]]*$module v||p" "$QUORATE_ROOT/tests/compat/etcd/go.mod")"
    directory="$QUORATE_CACHE/etcd-$version"
    etcd="$directory/etcd"
    [ ! -x "$etcd" ] || return 0
    set_up_go
    say "building etcd $version in $directory"
    mkdir -p "$directory"
    etcd_go build -buildvcs=false -o "$etcd.$$" "$module" >&2 || fail "cannot build etcd $version"
    # The rename keeps a concurrent script from running an incomplete file.
    mv "$etcd.$$" "$etcd"
}

etcd_version() { "$etcd" --version | sed -n 's/^etcd Version: //p'; }
