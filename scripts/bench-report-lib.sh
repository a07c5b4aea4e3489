# shellcheck shell=bash disable=SC2154
# Prints the results of bench.sh: one line per run, and throughput ratios. Sourced, not run.
# Uses that script's $work and $round, and keeps the runs in its file $results.

# Records a run's output. $1: system, $2: workload, $3: clients, $4: number of interleaved systems.
record() {
    local system="$1" workload="$2" count="$3"
    awk -F'\t' -v round="$round" -v measured="$system" -v workload="$workload" -v clients="$count" -v shares="$4" '
        $1 == "operations_per_second" { rate = $2 * shares }
        # The other figures would include the time slices of the other systems.
        shares > 1 { next }
        $1 == "latency_us" { p50 = part("p50"); p99 = part("p99") }
        $1 == "cpu_us_per_operation" { cpu = part("system"); own = part("generator") }
        $1 == "syncs_per_second" { syncs = $2 }
        function part(name,  words, i, n) {
            n = split($2, words, " ")
            for (i = 1; i < n; i++) if (words[i] == name) return words[i + 1]
        }
        END { printf "%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\n", round, workload, clients, measured, rate, p50, p99, cpu, own, syncs }
    ' "$work/$system.run" >>"$results"
    tail -n 1 "$results" | awk -F'\t' '{
        printf "round %s  %-4s %4s clients  %-17s %9d op/s", $1, $2, $3, $4, $5
        if ($6 != "") printf "  p50 %6s µs  p99 %7s µs  CPU %6s µs/op (+ %s generator)  syncs/s %s", $6, $7, $8, $9, $10
        print "" }' >&2
    awk -F'\t' '$1 == "operations" { writes = $2 }
        $1 == "deliveries" { printf "         %d deliveries of %d writes\n", $2, writes }' "$work/$system.run" >&2
}

# Writes all runs to the CSV file $1.
write_csv() {
    {
        echo "round,workload,clients,system,ops_per_second,p50_us,p99_us,cpu_us_per_op,generator_us_per_op,syncs_per_second"
        tr '\t' ',' <"$results"
    } >"$1"
}

# Draws throughput against latency of Quorate and the system $other into the SVG file $1.
write_plot() {
    local label="$against"
    [ "$other" != etcd ] || label="etcd $(etcd_version)"
    write_csv "$work/runs.csv"
    python3 -B "$QUORATE_ROOT/tests/bench/plot.py" "$work/runs.csv" quorate=Quorate "$other=$label" >"$1"
}

# Compares the throughput of the systems $1 and $2 for each workload and client count.
ratios() {
    awk -F'\t' -v one="$1" -v other="$2" '
        $4 == one || $4 == other {
            cell = $2 "\t" $3
            if ($4 == one && !(cell in seen)) { seen[cell] = 1; cells[++count] = cell }
            rate[cell, $4, $1] = $5; if ($1 > rounds) rounds = $1
        }
        function sorted(values, n,  i, j, held) {
            for (i = 2; i <= n; i++) {
                held = values[i]
                for (j = i - 1; j >= 1 && values[j] > held; j--) values[j + 1] = values[j]
                values[j + 1] = held
            }
        }
        function median(values, n) { return n % 2 ? values[(n + 1) / 2] : (values[n / 2] + values[n / 2 + 1]) / 2 }
        END {
            printf "%-8s %7s %23s %23s   %s\n", "workload", "clients", one " op/s", other " op/s", "ratio: minimum median maximum"
            for (c = 1; c <= count; c++) {
                for (r = 1; r <= rounds; r++) {
                    ours[r] = rate[cells[c], one, r]; theirs[r] = rate[cells[c], other, r]
                    ratio[r] = theirs[r] > 0 ? ours[r] / theirs[r] : 0
                }
                sorted(ours, rounds); sorted(theirs, rounds); sorted(ratio, rounds)
                split(cells[c], name, "\t")
                printf "%-8s %7s %23d %23d   %14.2f %6.2f %7.2f\n", name[1], name[2],
                    median(ours, rounds), median(theirs, rounds), ratio[1], median(ratio, rounds), ratio[rounds]
            }
        }' "$results"
}
