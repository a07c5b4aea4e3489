# shellcheck shell=bash
# Runs, times and counts the phases of scripts/test.sh. Sourced, not run.

# Creates the directory for this run's logs.
begin_phases() {
    mkdir -p "$QUORATE_ROOT/data"
    phase_logs="$(mktemp -d "$QUORATE_ROOT/data/test-logs.XXXXXX")"
    echo "logs: $phase_logs"
}

# Prints a row of the report. $1: the result, $2: seconds, $3: a description.
phase_row() { printf '%-6s %3d:%02d  %s\n' "$1" $(($2 / 60)) $(($2 % 60)) "$3"; }

# Prints the start of each panic message in the log $1, or the end of a log that has none.
failure_messages() {
    awk '
        /^thread .* panicked at / { left = 8; panics++ }
        /^(stack backtrace:|note: run with)/ { left = 0 }
        left-- > 0 && panics <= 20 { print substr($0, 1, 500) }
        END { exit !panics }' "$1" || tail -n 15 "$1"
}

# Prints the names of the Rust and Go tests that failed in the log $1. If there are none, or a test
# program was killed, also prints the name of the phase, $2.
failed_tests() {
    awk -v phase="$2" '
        /^---- [^ ]* stdout ----$/ || /^test [^ ]* \.\.\. FAILED/ { print $2; found = 1 }
        /^--- FAIL: / { print $3; found = 1 }
        /process didn.t exit successfully.*signal: / { killed = 1 }
        END { if (killed || !found) print "(" phase ")" }' "$1" | sort -u
}

phase_round=""

# Runs a command as the phase $1, and prints its result and time. A failure does not end the script.
phase() {
    local subject="$1" name="$1${phase_round:+, round $phase_round}" started=$SECONDS status
    local log="$phase_logs/${1// /-}${phase_round:+.$phase_round}.log"
    shift
    # In a condition, `set -e` would not apply to the command.
    set +e
    (
        set -e
        "$@"
    ) >"$log" 2>&1 </dev/null
    status=$?
    set -e
    if [ "$status" -eq 0 ]; then
        phase_row ok $((SECONDS - started)) "$name"
    else
        grep -av '^test .* \.\.\. ok$' "$log" || true
        phase_row FAILED $((SECONDS - started)) "$name" | tee -a "$phase_logs/failed"
        { echo "--- $name" && failure_messages "$log"; } >>"$phase_logs/messages"
        failed_tests "$log" "$subject" >>"$phase_logs/failed-tests"
    fi
}

phases_passed() { [ ! -e "$phase_logs/failed" ]; }

lanes=()

# Runs the function $2 in the background, with the niceness $1.
start_lane() {
    # A process group of its own lets an interrupted run end all of the lane's work.
    set -m
    (
        [ "$1" -eq 0 ] || renice -n "$1" -p "$(exec sh -c 'echo "$PPID"')" >/dev/null || true
        "$2"
    ) &
    lanes+=("$!")
    set +m
    trap 'kill -- "${lanes[@]/#/-}" 2>/dev/null' EXIT
    trap 'exit 130' INT
}

wait_for_lanes() {
    local lane
    for lane in "${lanes[@]}"; do
        wait "$lane"
    done
    lanes=()
    trap - EXIT INT
}

# Starts $1 busy loops, which end with the script, even if it is killed.
start_busy_loops() {
    local loop
    for ((loop = 0; loop < $1; loop++)); do
        while kill -0 $$; do :; done >/dev/null 2>&1 &
    done
}

# Runs the function $2 in $1 rounds. Every round runs every test, whatever has failed before.
repeat_phases() {
    local round
    for ((round = 1; round <= $1; round++)); do
        phase_round=$round
        "$2"
        # An interrupted run does not reach end_phases.
        [ "$round" -eq "$1" ] || phases_passed || count_failures
    done
}

count_failures() {
    echo "failures by test, after round $phase_round:"
    sort "$phase_logs/failed-tests" | uniq -c | sort -k1,1nr
}

# Fails unless each argument is part of the name of a test that has run, or a phase has failed.
require_tests() {
    phases_passed || return 0
    local part results
    for part in "$@"; do
        results="$(awk -v part="$part" '
            $1 == "SKIPPED" { skipped[$2] = $0 }
            $1 == "test" && $3 == "..." && index($2, part) { result[$2 ":"] = $0 }
            END { for (name in result) print (name in skipped ? skipped[name] : result[name]) }' "$phase_logs"/*.log)"
        [ -n "$results" ] || fail "no unit, core or process test that this run includes has '$part' in its name"
        grep -qvE '^SKIPPED | ignored' <<<"$results" || fail "every test with '$part' in its name was skipped:
$results"
    done
}

# Prints the failures, the skipped tests and the totals, and exits if a phase has failed.
end_phases() {
    local result=ok failed_phases=0
    if ! phases_passed; then
        result=FAILED failed_phases="$(wc -l <"$phase_logs/failed")"
        cat "$phase_logs/messages" "$phase_logs/failed"
        [ -z "$phase_round" ] || count_failures
    fi
    phase_row "$result" "$SECONDS" total
    awk -v failed_phases="$failed_phases" '
        /^SKIPPED / { if (!listed[$0]++) print; skipped++; passed-- }
        /^test .* \.\.\. ignored, .*scripts\// {
            name = $2
            sub(/.* ignored, /, "")
            if (!listed[name]++) print "SKIPPED " name ": " $0
            skipped++
        }
        /^test result: / { passed += $4; failed += $6 }
        END {
            if (failed < failed_phases + 0) failed = failed_phases
            printf "%d passed, %d failed, %d skipped\n", passed, failed, skipped
        }' "$phase_logs"/*.log
    phases_passed || exit 1
}
