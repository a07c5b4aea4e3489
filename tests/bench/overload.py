"""Offers Quorate and etcd more puts than their disks can take: two parts of scripts/bench.sh."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from statistics import median

from cluster import start_cluster
from environment import Environment, LimitedDisks, output_of, say, use_default_settings
from etcd import Etcd
from load import Load, Run
from plot import plot_completed

PARTS = ["overload", "neighbour"]
WRITERS = ["16", "128", "512", "1024", "4000"]
VALUE_SIZE = 16_384
# The writers and connections of the heavy client in the part neighbour. The first already saturates the disks.
NEIGHBOURS = [(12, 1), (192, 1), (192, 64)]
LIGHT_KEYS = {"prefix": "light", "keys": 2000}
LIGHT_PUTS = {"workload": "put", "rate": 10, "clients": 256, **LIGHT_KEYS}
# The light client's measurement begins after this many seconds, when the queues have formed.
LEAD_SECONDS = 2


def measure(environment: Environment, options: argparse.Namespace) -> None:
    etcd = None if options.against else Etcd(options.etcd)
    use_default_settings()
    benchmark = Overload(LimitedDisks(environment, options.disk_mib), options)
    programs = {"Quorate": environment.quorate} | ({} if etcd else {str(options.against): options.against})
    with ExitStack() as cleanup:
        for name, program in programs.items():
            say(f"loading {name}")
            cluster = cleanup.enter_context(
                start_cluster(environment, program=program, disk=benchmark.disks.launcher, placements=1)
            )
            cluster.prepare(regions=6, load=True, **LIGHT_KEYS)
            cluster.prepare(regions=12, balanced=True, **benchmark.heavy_keys)
            benchmark.systems[name] = cluster.load()
        if etcd:
            load = benchmark.systems[etcd.label] = cleanup.enter_context(
                etcd.start(environment, benchmark.disks.launcher)
            )
            load.wait_for_writes(etcd.label)
            load.prepare(load=True, **LIGHT_KEYS)
        print(*("\n".join(getattr(benchmark, part)()) for part in options.parts), sep="\n\n")


class Overload:
    """Runs the same loads on each system. Each part yields a Markdown table."""

    def __init__(self, disks: LimitedDisks, options: argparse.Namespace) -> None:
        self.disks, self.options = disks, options
        self.systems: dict[str, Load] = {}
        self.heavy_keys = {"prefix": "heavy", "keys": 200, "value_size": options.value_size}

    def overload(self) -> Iterator[str]:
        """Measures the completed puts for each number of writers."""
        lines: dict[str, list[tuple[float, float]]] = {name: [] for name in self.systems}
        yield from header("System", "Writers", "Puts a second", "Of the first row's", "Failed puts")
        for name, line in lines.items():
            for writers in map(int, self.options.clients):
                runs = [self._alone(name, writers) for _ in range(self.options.rounds)]
                line.append((writers, rate := median(run.per_second for run in runs)))
                failed = median(run.errors for run in runs)
                yield row(name, f"{writers:,}", f"{rate:,.0f}", ratio(rate, line[0][1]), f"{failed:,.0f}")
        if self.options.plot:
            title = (
                f"Puts of {self.options.value_size:,} B, with emulated disks of {self.options.disk_mib:g} MiB/s each"
            )
            self.options.plot.write_text("".join(f"{it}\n" for it in plot_completed(title, lines)))

    def neighbour(self) -> Iterator[str]:
        """Measures the latency of a client with ten small puts a second, beside each heavy client."""
        yield from header(
            "System",
            "Writers, connections",
            "Their puts a second",
            "Small put, p50 in ms",
            "Of the first row's",
            "Failed small puts",
        )
        for name in self.systems:
            latencies = []
            for writers, connections in NEIGHBOURS:
                runs = [self._together(name, writers, connections) for _ in range(self.options.rounds)]
                latencies.append(p50 := median(light.p50_ms for _, light in runs))
                rate, failed = median(heavy.per_second for heavy, _ in runs), median(light.errors for _, light in runs)
                figures = f"{rate:,.0f}", f"{p50:,.0f}", ratio(p50, latencies[0]), f"{failed:,.0f}"
                yield row(name, f"{writers}, {connections}", *figures)

    def _alone(self, name: str, writers: int) -> Run:
        with self._heavy_client(name, writers) as heavy:
            run = heavy.measure(seconds=self.options.seconds, may_fail=True)
        say(f"{name}, {writers} writers: {run}")
        return run

    def _together(self, name: str, writers: int, connections: int) -> tuple[Run, Run]:
        """Returns the runs of the heavy and of the light client."""
        seconds = self.options.seconds
        with (
            self._heavy_client(name, writers) as heavy,
            heavy.start(seconds=LEAD_SECONDS + seconds, connections=connections) as generator,
        ):
            light = self.systems[name].measure(seconds=seconds, warm_up=LEAD_SECONDS, may_fail=True, **LIGHT_PUTS)
            say(f"{name}, beside {writers} writers: {light}")
            return Run(output_of(generator, may_fail=True)), light

    @contextmanager
    def _heavy_client(self, name: str, writers: int) -> Iterator[Load]:
        """Limits the disks. Afterwards it waits for the system's backlog, which would slow the next run."""
        load = self.systems[name]
        with self.disks.limited():
            yield load.with_flags(workload="put", clients=writers, warm_up=0, **self.heavy_keys)
        load.with_flags(**self.heavy_keys).wait_for_writes(name)


def header(*titles: str) -> Iterator[str]:
    yield row(*titles)
    yield "|---" * len(titles) + "|"


def row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def ratio(value: float, baseline: float) -> str:
    return f"{value / baseline:.2f}" if baseline else "no baseline"
