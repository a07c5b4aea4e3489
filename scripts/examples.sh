#!/usr/bin/env bash
# Compiles and runs the Rust and Python examples of an earlier release, from its manual and its
# directories of examples, against this checkout's SDK and servers. Needs the git history.
#
#   scripts/examples.sh COMMIT
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"
# shellcheck source=scripts/lib/test-builds.sh
. "$QUORATE_ROOT/scripts/lib/test-builds.sh"

case "${1:-} $#" in
"-h 1" | "--help 1") sed -n '2,5s/^# \{0,1\}//p' "$0" && exit ;;
[!-]*" 1") ;;
*) fail "expected one commit: see --help" ;;
esac

# Writes each Rust block of the page $1 into the current directory: a program into src/bin, and any
# other block into tests. Only the address of the cluster is replaced, by $2.
write_blocks() {
    awk -v page="$(basename "$1" .md | tr '[:upper:]-' '[:lower:]_')" -v placement="$2" '
        /^```rust/ { is_rust = 1; code = ""; next }
        is_rust && /^```$/ {
            is_rust = 0
            if (code !~ /fn /) {
                code = "use quorate_client::*;\n#[tokio::main]\nasync fn main() -> TxnResult<()> {\n" code "Ok(())\n}\n"
            }
            path = (code ~ /fn main/ ? "src/bin/" : "tests/") page "_" (++blocks) ".rs"
            printf "#![allow(dead_code)]\n%s", code >path
        }
        is_rust { gsub(/127\.0\.0\.1:2379/, placement); code = code $0 "\n" }
    ' "$1"
}

# Makes the current directory a package with the Rust examples of the release in $1, for the cluster
# at $2. The microbenchmarks are left out, because they use the SDK's internals.
write_package() {
    local page
    mkdir -p src/bin tests examples
    cp "$1"/client/examples/*.rs examples
    rm examples/*_bench.rs
    for page in README.md docs/client.md docs/transactions.md docs/change-feed.md; do
        write_blocks "$1/$page" "$2"
    done
    cp "$QUORATE_ROOT/Cargo.lock" .
    {
        printf '[workspace]\n[package]\nname = "application"\nedition = "2024"\n[dependencies]\n'
        sed -n '/^\[dependencies\]$/,/^```$/{/ = /p}' "$1/docs/client.md" |
            sed "s|git = \"REPOSITORY_URL\"|path = \"$QUORATE_ROOT/client\"|"
        grep -E '^(foundationdb-tuple|thiserror) = ' "$1/Cargo.toml"
    } >Cargo.toml
}

set_up
build
QUORATE_PROGRAM="$(realpath "$QUORATE")"
export QUORATE_PROGRAM
own_cluster examples
release="$work/release"
mkdir "$release" "$work/application"
git archive "$1" README.md Cargo.toml docs client/examples client/python/examples | tar -x -C "$release"
"$QUORATE" up --ephemeral --placements 1 --stores 1 >&2
placement="$(sed -n 's/^address = "\(.*\)"$/\1/p' "$QUORATE_CLUSTER/cluster.toml" | sed -n 1p)"

(
    cd "$work/application"
    write_package "$release" "$placement"
    export CARGO_TARGET_DIR="$work/target" CARGO_PROFILE_DEV_DEBUG=false QUORATE_PLACEMENT="$placement"
    cargo build --bins --examples
    cargo test --tests
    for source in src/bin/*.rs; do
        # Two programs insert the same key.
        "$QUORATE" kv delete --txn seat/12 >&2
        "$work/target/debug/$(basename "$source" .rs)"
    done
)
QUORATE_EXAMPLES="$work/target/debug/examples" \
    cargo_real_time test --test process -- sdk::the_examples_run sdk::the_job_queue --include-ignored
QUORATE_MANUAL="$release" scripts/python.sh test "$release/client/python/examples" \
    tests/test_package.py::test_the_examples_run tests/test_package.py::test_the_tutorial_reads_its_table
echo "PASS: the examples of $1 work with this checkout"
