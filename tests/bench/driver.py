"""The driver behind the benchmark scripts: driver.py SCRIPT [ARGUMENT...]

A benchmark is a module with `parse(arguments)` and `measure(environment, options)`, which may return an exit code.
Its clusters come from `quorate up` (cluster.py), and its load from `quorate bench` (load.py).
"""

from __future__ import annotations

import signal
import sys

import backup
import compare
import conditions
import idle
import large
import scale_out
from environment import BenchmarkError, prepare_environment, say

BENCHMARKS = {"backup-impact": backup, "bench": compare, "conditions": conditions, "idle": idle, "scale-out": scale_out}


def main(script: str, *arguments: str) -> int:
    benchmark = large if script == "bench" and large.is_requested(list(arguments)) else BENCHMARKS[script]
    # Exit through an exception, so that the clusters are stopped.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        options = benchmark.parse(list(arguments))
        with prepare_environment(script) as environment:
            return benchmark.measure(environment, options) or 0
    except (BenchmarkError, OSError) as error:
        say(f"{script}.sh: {error}")
        # For a condition, 1 means that a target was missed.
        return 2 if benchmark is conditions else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
