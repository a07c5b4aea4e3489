#!/usr/bin/env bash
# Runs Kubernetes' own tests of its storage layer and watch cache, unmodified, each on a new cluster
# with a gateway. Ends with PASS if exactly those in tests/compat/kubernetes/expected-failures.txt fail.
#
#   scripts/kubernetes-storage.sh [--jobs N] [REGEX]
#
#   REGEX      run only the tests whose PACKAGE/TEST matches, such as 'etcd3/TestCreate$'
#   --jobs N   number of tests that run at once (default: four per core, because they mostly wait)
#
# Needs Linux. The first run compiles for some minutes. QUORATE_PROGRAM names a program to use instead
# of building one. The logs of a run that fails are kept in data/compat-failed.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

selection="" jobs=$((4 * $(getconf _NPROCESSORS_ONLN)))
while [ $# -gt 0 ]; do
    case "$1" in
    --jobs)
        needs_value "$1" $#
        [[ "$2" =~ ^[1-9][0-9]*$ ]] || fail "--jobs takes a positive number, not '$2'"
        jobs="$2"
        shift
        ;;
    -h | --help) sed -n '2,11s/^# \{0,1\}//p' "$0" && exit ;;
    -*) fail "unknown argument $1: see --help" ;;
    *)
        [ -z "$selection" ] || fail "give one regular expression: see --help"
        selection="$1"
        ;;
    esac
    shift
done

[ -n "${QUORATE_PROGRAM:-}" ] || set_up
set_up_python
set_up_go
build
own_cluster kubernetes-storage
# Go's tests keep their data, and so the nodes', in TMPDIR.
if ! QUORATE="$QUORATE" COMPAT_WORK="$work" TMPDIR="$work" CGO_ENABLED=0 \
    python3 -B -u "$QUORATE_ROOT/tests/compat/kubernetes/run.py" "$selection" "$jobs"; then
    kept="$QUORATE_ROOT/data/compat-failed/kubernetes-storage"
    rm -rf "$kept" && mkdir -p "$kept"
    find "$work" -maxdepth 1 -name '*.log' -exec cp -t "$kept" {} +
    fail "the logs are in $kept"
fi
