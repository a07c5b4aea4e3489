# shellcheck shell=bash
# Builds the etcd that benchmarks and fault tests compare with. Sourced by common.sh.

ETCD_VERSION=3.7.4

# Builds etcd from its Go module into the cache, unless it is there. Sets $etcd.
build_etcd() {
    local directory="$QUORATE_CACHE/etcd-$ETCD_VERSION" module=go.etcd.io/etcd/server/v3
    etcd="$directory/etcd"
    [ ! -x "$etcd" ] || return 0
    set_up_go
    say "building etcd $ETCD_VERSION in $directory"
    mkdir -p "$directory"
    # `go install` rejects etcd's module because of its replace directives, so build it as a dependency.
    echo "module etcd" >"$directory/go.mod"
    (cd "$directory" && go get "$module@v$ETCD_VERSION" && CGO_ENABLED=0 go build -mod=mod -o etcd "$module") >&2 ||
        fail "cannot build etcd $ETCD_VERSION: pass an etcd binary with --etcd"
}

etcd_version() { "$etcd" --version | sed -n 's/^etcd Version: //p'; }
