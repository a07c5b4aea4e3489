# shellcheck shell=bash
# Runs clusters of the native program and of an emulated one on each other's data, for
# scripts/platforms.sh. Sourced, not run. `quorate up` cannot serve here: it starts its processes
# without the emulator.

# shellcheck disable=SC2034 # It is used through its name.
native=("$QUORATE")
# The process ids of the running nodes, by their numbers.
node_pids=()

# Runs the program with the arguments that follow $1, which is `native` or `emulated`.
run_as() {
    local -n command="$1"
    "${command[@]}" "${@:2}"
}

# Prints the address of node $1. The process id keeps it apart from those of other runs.
node_address() { echo "127.$((1 + $$ / 256 % 254)).$(($$ % 256)).$1:21379"; }

# Starts the nodes that follow $1, which is `native` or `emulated`.
start_nodes() {
    local -n command="$1"
    local node
    for node in "${@:2}"; do
        "${command[@]}" start --data "$work/node-$node" --advertise "$(node_address "$node")" \
            --join "$QUORATE_PLACEMENT" --memory-mib 512 >>"$work/node-$node.log" 2>&1 &
        node_pids[node]=$!
    done
}

# Kills these nodes, and waits until they have ended.
kill_nodes() {
    local node
    for node in "$@"; do
        kill -KILL "${node_pids[node]}" 2>/dev/null || true
    done
    for node in "$@"; do
        wait "${node_pids[node]}" 2>/dev/null || true
        unset 'node_pids[node]'
    done
}

# Asks these nodes to stop. Fails unless each exits with 0 within two minutes.
stop_nodes() {
    local node
    for node in "$@"; do
        kill -TERM "${node_pids[node]}"
    done
    for node in "$@"; do
        timeout 120 tail --pid "${node_pids[node]}" -f /dev/null || fail "node $node does not stop"
        wait "${node_pids[node]}" || fail "node $node exited with $?"
        unset 'node_pids[node]'
    done
}

end_exchange() {
    local status=$?
    kill_nodes "${!node_pids[@]}"
    if [ "$status" -eq 0 ]; then rm -rf "$work"; else say "the nodes' data and logs are in $work"; fi
}

await_settled() { run_as "$1" status --wait-settled 300 --timeout 60; }

# As $1, writes 2,000 raw and 2,000 transactional keys with the prefix $2, and splits both among them.
write_and_split() {
    seq -f "$2/%05g" 2000 | awk '{ printf "%s\t%0" NR % 500 + 1 "d\n", $1, NR }' >"$work/new.tsv"
    run_as "$1" kv import "$work/new.tsv" --timeout 60
    run_as "$1" kv import --txn "$work/new.tsv" --timeout 60
    run_as "$1" region split "$2/01000" --timeout 60
    run_as "$1" region split --txn "$2/01000" --timeout 60
    LC_ALL=C sort -o "$work/all.tsv" "$work/all.tsv" "$work/new.tsv"
}

# As $1, checks that the raw and the transactional keys are each exactly those of the file $2.
expect_keys() {
    run_as "$1" kv export --timeout 60 | cmp - "$2"
    run_as "$1" kv export --txn --timeout 60 | cmp - "$2"
}

# The arguments are the command that runs the emulated program.
exchange_data_with() {
    # shellcheck disable=SC2034 # It is used through its name.
    emulated=("$@")
    mkdir -p "$QUORATE_ROOT/data"
    work="$(mktemp -d "$QUORATE_ROOT/data/emulated.XXXXXX")"
    trap end_exchange EXIT
    QUORATE_PLACEMENT="$(node_address 1)"
    export QUORATE_PLACEMENT XDG_STATE_HOME="$work/state"
    touch "$work/all.tsv"

    say "== A native cluster writes keys and a backup"
    start_nodes native 1 2 3
    run_as native init --wait-for "$(node_address 2),$(node_address 3)" --timeout 60
    await_settled native
    write_and_split native first
    run_as native backup create "$work/native-backup"
    cp "$work/all.tsv" "$work/backed-up.tsv"
    # One directory is left with a write-ahead log to replay.
    kill_nodes 3
    stop_nodes 1 2

    say "== Emulated nodes open its directories, write, split, and restart after a crash"
    start_nodes emulated 1 2 3
    await_settled emulated
    expect_keys emulated "$work/all.tsv"
    write_and_split emulated second
    kill_nodes 1 2 3
    start_nodes emulated 1 2 3
    await_settled emulated
    expect_keys emulated "$work/all.tsv"
    run_as emulated backup create "$work/emulated-backup" --timeout 60
    run_as native backup verify "$work/emulated-backup"

    say "== One node returns to the native program, and the replicas' checksums agree"
    stop_nodes 3
    start_nodes native 3
    await_settled native
    run_as native region check all --timeout 60
    stop_nodes 1 2 3

    say "== A new emulated cluster restores the native backup"
    QUORATE_PLACEMENT="$(node_address 4)"
    start_nodes emulated 4
    run_as emulated init --timeout 60
    run_as emulated backup restore "$work/native-backup" latest --timeout 60
    expect_keys emulated "$work/backed-up.tsv"
    stop_nodes 4
}
