# shellcheck shell=bash disable=SC2154
# Fetches, starts and loads the etcd that bench.sh compares with. Sourced, not run.
# Uses that script's $work, $keys, $value_size and `wait_for`, and adds the nodes' pids to `other_pids`.

# Unpacks Debian's etcd into the cache. Installing the package would start a service.
fetch_etcd() {
    local folder="$QUORATE_CACHE/etcd"
    if [ ! -x "$folder/usr/bin/etcd" ]; then
        command -v apt-get >/dev/null || fail "etcd is missing: put etcd 3.4 or newer into the PATH"
        say "fetching Debian's etcd-server into $folder"
        mkdir -p "$folder"
        if ! (cd "$folder" && apt-get download etcd-server >/dev/null 2>&1); then
            as_root apt-get update >&2
            (cd "$folder" && apt-get download etcd-server >&2) || fail "etcd-server cannot be fetched"
        fi
        dpkg-deb -x "$folder"/etcd-server_*.deb "$folder"
    fi
    PATH="$folder/usr/bin:$PATH"
}

# Prints the first free port at or above $1.
free_port() {
    local port="$1"
    while (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do port=$((port + 1)); done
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
        etcd --name "etcd-$node" --data-dir "$work/etcd-$node" \
            --listen-client-urls "http://${client[node]}" --advertise-client-urls "http://${client[node]}" \
            --listen-peer-urls "${peer[node]}" --initial-advertise-peer-urls "${peer[node]}" \
            --initial-cluster "$cluster" --initial-cluster-state new --initial-cluster-token bench \
            --quota-backend-bytes 8589934592 --logger zap --log-level error \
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
