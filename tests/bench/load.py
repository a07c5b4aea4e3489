"""Runs `quorate bench`, the load generator for every system, and reads its figures."""

from __future__ import annotations

import json
import subprocess
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

from environment import output_of, run, spawn, to_arguments, wait_until


class Run:
    """The figures of one run."""

    def __init__(self, text: str) -> None:
        self.report = report = json.loads(text)
        self.operations, self.errors = report["operations"], report["errors"]
        self.per_second = report["operations_per_second"]
        self.p50_ms, self.p99_ms, self.max_ms = (report["latency_us"][name] / 1000 for name in ("p50", "p99", "max"))
        self.cpu_us_per_operation = report["cpu_us_per_operation"]["system"]

    def delivery_ms(self, percentile: str) -> float:
        """Returns the time from the start of a write to its event."""
        return self.report["delivery_latency_us"][percentile] / 1000

    def __str__(self) -> str:
        return (
            f"{self.per_second:7.0f} op/s  p50 {self.p50_ms:7.2f}  p99 {self.p99_ms:7.2f}  max {self.max_ms:5.0f} ms"
            f"  CPU {self.cpu_us_per_operation:5.0f} µs/op  {self.errors} errors"
        )


@dataclass(frozen=True)
class Load:
    """The generator's flags for the system whose servers have these pids. Each method takes further flags."""

    client: list[object]
    pids: list[int]
    flags: dict[str, object]

    def with_flags(self, **flags: object) -> Load:
        return replace(self, flags=self.flags | flags)

    def prepare(self, *, verbose: bool = False, **flags: object) -> None:
        """Splits, loads or balances. This needs the cluster's admin certificate, which is the default."""
        run(*self._command(prepare=True, tls_cert=None, tls_key=None, **flags), verbose=verbose)

    def start(self, **flags: object) -> AbstractContextManager[subprocess.Popen[str]]:
        return spawn(*self._command(output="json", **flags))

    def measure(self, *, may_fail: bool = False, **flags: object) -> Run:
        with self.start(**flags) as generator:
            return Run(output_of(generator, may_fail=may_fail))

    def wait_for_writes(self, name: str) -> None:
        """Waits until the system accepts writes, after a start or a pause."""
        probe = self.with_flags(workload="put", clients=3, ops=3, warm_up=0, timeout=2)
        wait_until(probe.measure, f"{name} does not accept writes", interval=0.2)

    def _command(self, **flags: object) -> list[object]:
        return [*self.client, "bench", *to_arguments(**self.flags | flags)]
