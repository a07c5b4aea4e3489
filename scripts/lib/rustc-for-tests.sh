#!/bin/sh
# The compiler wrapper of .cargo/tests.toml. It leaves test programs unoptimised, which a profile can
# only do together with their package's library. It must never change how a library is compiled:
# Cargo would not notice, and would link that library into the program.
for argument; do
    case "$argument" in
    # These model whole clusters, and run for longer than they compile.
    tests/simulator/tests/* | placement/tests/core/*) break ;;
    --test | tests/examples/faults/main.rs) exec "$@" -C opt-level=0 -C debug-assertions=off ;;
    esac
done
exec "$@"
