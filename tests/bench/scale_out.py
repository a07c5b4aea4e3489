"""Measures how throughput grows when stores with rate-limited disks join. See scripts/scale-out.sh."""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import mean, median

from cluster import Cluster, start_cluster, written_bytes
from environment import BenchmarkError, Environment, LimitedDisks, output_of, say, use_default_settings
from etcd import Etcd
from load import Run
from options import ScriptParser
from plot import Line, plot_over_time

FIRST_STORES = 3
# A memtable flush rewrites all keys and takes half of the disk meanwhile, so more keys would prolong its dip.
DATA = {"keys": 2000, "value_size": 4096}
PUTS = {"workload": "put", "warm_up": 0, "timeout": 60, **DATA}
# The clients per store of the grown cluster: enough to keep every disk busy.
CLIENTS_PER_STORE = 32
# The share of the clients that run in a new generator for each interval, to measure its latency.
PROBE_SHARE = 1 / 8
INTERVAL_SECONDS = 5
# The final figures are those of this many intervals.
FINAL_INTERVALS = 3
# The share of linear growth whose time is reported.
NEARLY_LINEAR = 0.85
MIB = 1 << 20


@dataclass(frozen=True)
class Case:
    """How the data is split before the run."""

    label: str
    busy_regions: int
    idle_regions: int = 0


CASES = {
    "uniform": Case("uniform load", 90),
    "busy-tenth": Case("load in a tenth of the regions", 18, 162),
    "one-region": Case("data fits one region", 1),
}


@dataclass(frozen=True)
class Figures:
    """The measurements of some period."""

    per_second: float
    p99_ms: float
    # The mean write rate of the servers, as the kernel counts it.
    disk_mib: float

    @staticmethod
    def over(intervals: Sequence[Figures]) -> Figures:
        """Returns the mean throughput, and the medians of the other figures."""
        return Figures(
            mean(it.per_second for it in intervals),
            median(it.p99_ms for it in intervals),
            median(it.disk_mib for it in intervals),
        )

    def __str__(self) -> str:
        return f"{self.per_second:6.0f} puts/s  p99 {self.p99_ms:5.0f} ms  {self.disk_mib:4.1f} MiB/s per disk"


@dataclass(frozen=True)
class Growth:
    """The intervals of a case before and after the join."""

    before: list[Figures]
    after: list[Figures]
    errors: int

    @property
    def baseline(self) -> Figures:
        return Figures.over(self.before)

    @property
    def final(self) -> Figures:
        return Figures.over(self.after[-FINAL_INTERVALS:])

    def seconds_until(self, gain: float) -> int | None:
        """Returns the end of the first interval that has this gain, if the final throughput has it too."""
        wanted = gain * self.baseline.per_second
        for number, interval in enumerate(self.after):
            if min(interval.per_second, self.final.per_second) >= wanted:
                return (number + 1) * INTERVAL_SECONDS
        return None


@dataclass(frozen=True)
class Reading:
    """The counters of the stores at one time."""

    time: float
    puts: float
    written_bytes: int
    stores: int

    @staticmethod
    def of(cluster: Cluster) -> Reading:
        cluster.check_running()
        # A store that is starting may not serve its metrics yet.
        stores = [store for store in cluster.stores if store.is_ready()]
        puts = sum(store.metric("quorate_store_requests_total", kind="raw_put", outcome="ok") for store in stores)
        return Reading(time.monotonic(), puts, sum(written_bytes(store.pid) for store in stores), len(stores))

    def since(self, start: Reading, p99_ms: float) -> Figures:
        seconds = self.time - start.time
        disk_mib = (self.written_bytes - start.written_bytes) / MIB / self.stores / seconds
        return Figures((self.puts - start.puts) / seconds, p99_ms, disk_mib)


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = ScriptParser("scripts/scale-out.sh", stores=9, disk_mib=4.0, baseline=15, seconds=60)
    parser.add_argument("--cases", type=str.split, default=[*CASES, "etcd"])
    for flag in ("--etcd", "--plot"):
        parser.add_argument(flag, type=lambda path: Path(path).resolve())
    options = parser.parse_args(arguments)
    for is_invalid, message in (
        (not options.cases or set(options.cases) - {*CASES, "etcd"}, f"--cases takes {', '.join(CASES)} and etcd"),
        (not FIRST_STORES < options.stores <= 64, f"--stores takes a number from {FIRST_STORES + 1} to 64"),
        (options.plot and not options.plot.parent.is_dir(), "the directory of --plot does not exist"),
    ):
        if is_invalid:
            parser.error(message)
    return options


def measure(environment: Environment, options: argparse.Namespace) -> None:
    etcd = Etcd(options.etcd) if "etcd" in options.cases else None
    use_default_settings()
    benchmark = ScaleOut(environment, options)
    results = {name: benchmark.grow(name) for name in CASES if name in options.cases}
    if etcd:
        results["etcd"] = benchmark.compare_sizes(etcd)
    print(*report(results, options.stores), sep="\n")
    if options.plot:
        labels = {name: f"Quorate, {case.label}" for name, case in CASES.items()}
        if etcd:
            labels["etcd"] = f"{etcd.label}, means of {FIRST_STORES} and of {options.stores} members"
        lines = [to_line(labels[name], growth, is_mean=name == "etcd") for name, growth in results.items()]
        title = f"{FIRST_STORES} stores become {options.stores}, with emulated disks of {options.disk_mib:g} MiB/s each"
        svg = plot_over_time(title, "seconds since the new stores started", "puts of 4 KiB per second", lines)
        options.plot.write_text("".join(f"{line}\n" for line in svg))
    if errors := sum(growth.errors for growth in results.values()):
        raise BenchmarkError(f"{errors} puts failed")


class ScaleOut:
    """Runs the cases, with the same load and the same disks for both systems."""

    def __init__(self, environment: Environment, options: argparse.Namespace) -> None:
        self.environment, self.stores = environment, options.stores
        self.before, self.after = (math.ceil(it / INTERVAL_SECONDS) for it in (options.baseline, options.seconds))
        self.clients = CLIENTS_PER_STORE * options.stores
        self.disks = LimitedDisks(environment, options.disk_mib)

    def grow(self, name: str) -> Growth:
        """Adds stores to a cluster under load."""
        case = CASES[name]
        say(f"{name}: loading {FIRST_STORES} stores")
        with start_cluster(self.environment, "memory_mib = 0", disk=self.disks.launcher, placements=1) as cluster:
            if case.idle_regions:
                cluster.prepare(prefix="idle", keys=20_000, regions=case.idle_regions, load=True)
            cluster.prepare(regions=case.busy_regions, load=True, **DATA)
            if case.busy_regions >= FIRST_STORES:
                cluster.prepare(balanced=True)
            with self.disks.limited():
                intervals, errors = self._follow(cluster)
        for number, interval in enumerate(intervals, 1 - self.before):
            say(f"{name}: until {number * INTERVAL_SECONDS:4} s {interval}")
        growth = Growth(intervals[: self.before], intervals[self.before :], errors)
        if growth.baseline.per_second == 0:
            raise BenchmarkError(f"{name}: no put completed before the join")
        return growth

    def compare_sizes(self, etcd: Etcd) -> Growth:
        """Measures a small and a large cluster of etcd. The figures of each stand for all its intervals."""
        figures, errors = [], 0
        for members in (FIRST_STORES, self.stores):
            with etcd.start(self.environment, self.disks.launcher, members) as load:
                load.wait_for_writes("etcd")
                load.prepare(load=True, **DATA)
                load = load.with_flags(clients=self.clients, **PUTS)
                with self.disks.limited():
                    load.measure(seconds=1)
                    start, written = time.monotonic(), sum(map(written_bytes, load.pids))
                    run = load.measure(seconds=self.before * INTERVAL_SECONDS, seed=2, may_fail=True)
                    rate = (sum(map(written_bytes, load.pids)) - written) / (time.monotonic() - start)
            if run.per_second == 0:
                raise BenchmarkError(f"etcd: no put completed on {members} members")
            figures.append(Figures(run.per_second, run.p99_ms, rate / MIB / members))
            errors += run.errors
            say(f"etcd: {members} members {figures[-1]}")
        return Growth(figures[:1] * self.before, figures[1:] * self.after, errors)

    def _follow(self, cluster: Cluster) -> tuple[list[Figures], int]:
        """Runs the load, and starts the join after the baseline. Returns each interval and the failed puts."""
        load, probe_clients = cluster.load(**PUTS), int(self.clients * PROBE_SHARE)
        probe = load.with_flags(clients=probe_clients, seconds=INTERVAL_SECONDS)
        # The first interval is a warm-up.
        count = 1 + self.before + self.after
        steady = load.start(clients=self.clients - probe_clients, seconds=count * INTERVAL_SECONDS)
        with ThreadPoolExecutor(count + 1) as pool, steady as generator:
            start, readings, probes, join = time.monotonic(), [], [], None
            for number in range(count):
                if number == 1 + self.before:
                    join = pool.submit(self._add_stores, cluster)
                probes.append(pool.submit(probe.measure, seed=2 + number, may_fail=True))
                time.sleep(max(0, start + (number + 1) * INTERVAL_SECONDS - time.monotonic()))
                readings.append(Reading.of(cluster))
                if join and join.done():
                    join.result()
            join.result()
            runs = [it.result() for it in probes]
            errors = sum(run.errors for run in [Run(output_of(generator, may_fail=True)), *runs])
        intervals = zip(pairwise(readings), runs[1:], strict=True)
        return [end.since(begin, run.p99_ms) for (begin, end), run in intervals], errors

    def _add_stores(self, cluster: Cluster) -> None:
        start = time.monotonic()
        for _ in range(self.stores - FIRST_STORES):
            cluster.add_store(self.disks.launcher)
        say(f"all {self.stores} stores have joined after {time.monotonic() - start:.1f} s")


def report(results: dict[str, Growth], stores: int) -> Iterator[str]:
    """Formats the results as a Markdown table. Each pair is the baseline and the final figure."""
    linear = stores / FIRST_STORES
    header = f"Case | Puts a second | Gain | Of linear | Until {NEARLY_LINEAR} of linear | p99 in ms | MiB/s per disk"
    yield f"| {header} |"
    yield "|---" * len(header.split("|")) + "|"
    for name, growth in results.items():
        old, new, seconds = growth.baseline, growth.final, growth.seconds_until(NEARLY_LINEAR * linear)
        gain = new.per_second / old.per_second
        yield (
            f"| `{name}` | {old.per_second:,.0f} → {new.per_second:,.0f} | {gain:.2f} | {gain / linear:.2f}"
            f" | {f'{seconds} s' if seconds else 'not reached'} | {old.p99_ms:,.0f} → {new.p99_ms:,.0f}"
            f" | {old.disk_mib:.1f} → {new.disk_mib:.1f} |"
        )


def to_line(label: str, growth: Growth, *, is_mean: bool) -> Line:
    """Returns the throughput in the middle of each interval, with the join at time 0."""
    intervals = enumerate(growth.before + growth.after, -len(growth.before))
    return Line(label, [((number + 0.5) * INTERVAL_SECONDS, it.per_second) for number, it in intervals], is_mean)
