"""Measures systems in interleaved rounds, pausing the idle one, and reports their throughput ratios."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from signal import SIGCONT, SIGSTOP
from statistics import median
from typing import NamedTuple

from environment import output_of, say, signal_all
from load import Load, Run


class Row(NamedTuple):
    """One run, as a line of the CSV file."""

    round: int
    workload: str
    clients: str
    system: str
    ops_per_second: int
    p50_us: object = ""
    p99_us: object = ""
    cpu_us_per_op: object = ""
    generator_us_per_op: object = ""
    syncs_per_second: object = ""


@dataclass
class Rounds:
    """The named systems, and their runs so far."""

    count: int
    seconds: float
    slice_ms: int | None
    systems: dict[str, Load] = field(default_factory=dict)
    rows: list[Row] = field(default_factory=list)

    def measure(self, *cells: tuple[str, object, list[str]], may_slice: bool = True) -> None:
        """Runs every round. A cell is a workload, a client count and systems, which every second round reverses."""
        for number in range(1, self.count + 1):
            for workload, clients, names in cells:
                shares = len(names) if self.slice_ms and may_slice else 1
                flags = {"workload": workload, "clients": clients, "seconds": self.seconds * shares, "warm_up": 1}
                runs = self._in_slices if shares > 1 else self._in_sequence
                for name, run in runs(names if number % 2 else names[::-1], flags):
                    self._record(Row(number, workload, str(clients), name, run.per_second * shares), run, shares > 1)

    def repeat(self, names: list[str], **flags: object) -> dict[str, list[Run]]:
        """Returns each system's run of every round, without time slices."""
        flags["seconds"] = self.seconds
        rounds = [dict(self._in_sequence(names[:: (-1) ** number], flags)) for number in range(self.count)]
        return {name: [runs[name] for runs in rounds] for name in names}

    def run_alone(self, name: str) -> None:
        """Pauses every cluster except that of this system."""
        own = self.systems[name].pids
        signal_all({pid for load in self.systems.values() for pid in load.pids if pid not in own}, SIGSTOP)
        signal_all(own, SIGCONT)

    def ratios(self, one: str, other: str) -> str:
        """Compares the throughput of two systems for each workload and client count."""
        return self._compare(one, other, self.rows, "ops_per_second", "op/s")

    def cpu_ratios(self, one: str, other: str, workloads: list[str]) -> str:
        """Compares the CPU time per operation of two systems' servers, in workloads that ran without time slices."""
        rows = [row for row in self.rows if row.workload in workloads]
        return self._compare(one, other, rows, "cpu_us_per_op", "CPU µs/op")

    @staticmethod
    def _compare(one: str, other: str, rows: list[Row], column: str, unit: str) -> str:
        lines = [f"workload clients {f'{one} {unit}':>23} {f'{other} {unit}':>23}   ratio: minimum median maximum"]
        for workload, clients in dict.fromkeys((row.workload, row.clients) for row in rows if row.system == one):
            cell = [row for row in rows if (row.workload, row.clients) == (workload, clients)]
            ours, theirs = ([getattr(row, column) for row in cell if row.system == name] for name in (one, other))
            ratios = [a / b if b else 0 for a, b in zip(ours, theirs, strict=True)]
            lines.append(
                f"{workload:<8} {clients:>7} {int(median(ours)):23} {int(median(theirs)):23}"
                f"   {min(ratios):14.2f} {median(ratios):6.2f} {max(ratios):7.2f}"
            )
        return "\n".join(lines)

    def write_csv(self, path: Path) -> None:
        path.write_text("".join(",".join(map(str, row)) + "\n" for row in [Row._fields, *self.rows]))

    def _settle(self, name: str, flags: dict[str, object]) -> Load:
        """Waits until a system can be measured, and returns its load. Its own flags override `flags`."""
        load = self.systems[name]
        if not name.startswith("etcd"):
            load.prepare(balanced=True)
        load.wait_for_writes(name)
        return load.with_flags(**flags | load.flags)

    def _in_sequence(self, names: list[str], flags: dict[str, object]) -> Iterator[tuple[str, Run]]:
        for name in names:
            self.run_alone(name)
            yield name, self._settle(name, flags).measure()

    def _in_slices(self, names: list[str], flags: dict[str, object]) -> list[tuple[str, Run]]:
        """Runs the systems in alternating time slices, one generator at a time."""
        signal_all((pid for name in names for pid in self.systems[name].pids), SIGCONT)
        loads = {name: self._settle(name, flags) for name in names}
        with ExitStack() as cleanup:
            generators = {name: cleanup.enter_context(load.start()) for name, load in loads.items()}
            for generator in generators.values():
                generator.send_signal(SIGSTOP)
            # A finished generator keeps its slices; otherwise the last one would get more than its share.
            while any(generator.poll() is None for generator in generators.values()):
                for name, generator in generators.items():
                    self.run_alone(name)
                    generator.send_signal(SIGCONT)
                    time.sleep(self.slice_ms / 1000)
                    generator.send_signal(SIGSTOP)
            return [(name, Run(output_of(generator))) for name, generator in generators.items()]

    def _record(self, row: Row, run: Run, is_sliced: bool) -> None:
        line = f"round {row.round}  {row.workload:<4} {row.clients:>4} clients  {row.system:<17} {row.ops_per_second:9} op/s"
        # With time slices, the other figures would include the slices of the other systems.
        if not is_sliced:
            latency, cpu, syncs = (run.report[it] for it in ("latency_us", "cpu_us_per_operation", "syncs_per_second"))
            figures = latency["p50"], latency["p99"], cpu["system"], cpu["generator"], "-" if syncs is None else syncs
            row = Row(*row[:5], *figures)
            line += "  p50 {:6} µs  p99 {:7} µs  CPU {:6} µs/op (+ {} generator)  syncs/s {}".format(*figures)
        self.rows.append(row)
        say(line)
        if "deliveries" in run.report:
            say(f"         {run.report['deliveries']} deliveries of {run.operations} writes")
