# shellcheck shell=bash disable=SC2154
# Builds, starts and loads the etcd that bench.sh compares with. Sourced, not run.
# Uses that script's $work, $keys, $value_size, `launcher` and `wait_for`.
# Adds the nodes' pids to `other_pids`.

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

# Prints the first port at or above $1 that no socket uses.
free_port() {
    local port="$1"
    while grep -qs "^ *[0-9]*: [0-9A-F]*:$(printf %04X "$port") " /proc/net/tcp{,6}; do port=$((port + 1)); done
    echo "$port"
}

start_etcd() {
    local node port=23790 client=() peer=() cluster=""
    for node in 0 1 2; do
        port="$(free_port "$port")"
        client[node]="127.0.0.1:$port"
        port="$(free_port $((port + 1)))"
        peer[node]="http://127.0.0.1:$port"
        port=$((port + 1))
        cluster="$cluster${cluster:+,}etcd-$node=${peer[node]}"
    done
    for node in 0 1 2; do
        "${launcher[@]}" "$etcd" --name "etcd-$node" --data-dir "$work/etcd-$node" \
            --listen-client-urls "http://${client[node]}" --advertise-client-urls "http://${client[node]}" \
            --listen-peer-urls "${peer[node]}" --initial-advertise-peer-urls "${peer[node]}" \
            --initial-cluster "$cluster" --initial-cluster-state new --initial-cluster-token bench \
            --quota-backend-bytes $((64 << 30)) --logger zap --log-level error \
            >"$work/etcd-$node.log" 2>&1 </dev/null &
        other_pids+=($!)
    done
    etcd_endpoints="${client[0]},${client[1]},${client[2]}"
    wait_for etcd
}

bench_etcd() { bench_etcd_as etcd "$@"; }
bench_etcd-transactions() { bench_etcd_as etcd-transactions "$@"; }
bench_etcd_as() {
    "$QUORATE" bench --target "$1" --endpoints "$etcd_endpoints" \
        --pids "$(IFS=,; echo "${other_pids[*]}")" --keys "$keys" --value-size "$value_size" "${@:2}"
}
