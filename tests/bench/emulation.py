"""Nodes that seem to run on large machines: they see many cores, and share a slowed clock (slow_clock.c).

All rates and latencies are in the slowed time. CPU times are real. The network has no delay, and threads never contend
for memory as they would on separate cores.
"""

from __future__ import annotations

import json
import os
import random
import struct
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from environment import ROOT, BenchmarkError, Environment, output_of, run, spawn, to_arguments, wait_until

CONTROL_BYTES = 4096
# A new speed begins this long after it is announced, so that no process sees its clock jump.
NOTICE_SECONDS = 1
PLACEMENT_MEMBERS = 3
ETCD_PORT = 22379


class Period(NamedTuple):
    """A time in which the clock has one speed: `struct period`."""

    real_start: int
    slow_start: int
    factor: int


class Thread(NamedTuple):
    """A thread of a node."""

    node: int
    name: str
    id: str


class SlowClock:
    """The clock and the disk delays of the processes that run under `launcher`."""

    def __init__(self, directory: Path, cores: int) -> None:
        library = directory / "slow-clock.so"
        source = ROOT / "tests/bench/slow_clock.c"
        if subprocess.call(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"]) != 0:
            raise BenchmarkError("the emulation needs Linux and a C compiler")
        self._file = directory / "clock"
        now = time.monotonic_ns()
        self._periods = [Period(now, now, 1)]
        control = struct.pack("<7q", time.time_ns() - now, 0, 0, 1, *self._periods[0])
        self._file.write_bytes(control.ljust(CONTROL_BYTES, b"\0"))
        self.launcher = ["env", f"LD_PRELOAD={library}", f"EMULATED_CLOCK={self._file}", f"EMULATED_CORES={cores}"]

    @property
    def factor(self) -> int:
        return self._periods[-1].factor

    def slow_down(self, factor: int, *, sync_us: int = 0, read_us: int = 0) -> None:
        last = self._periods[-1]
        start = time.monotonic_ns() + NOTICE_SECONDS * 10**9
        period = Period(start, last.slow_start + (start - last.real_start) // last.factor, factor)
        self._periods.append(period)
        # The period must be complete before the count includes it.
        self._write(1 + 3 * len(self._periods), *period)
        self._write(1, sync_us, read_us, len(self._periods))
        time.sleep(NOTICE_SECONDS)

    def _write(self, index: int, *numbers: int) -> None:
        with self._file.open("r+b", buffering=0) as control:
            control.seek(8 * index)
            control.write(struct.pack(f"<{len(numbers)}q", *numbers))


@dataclass(frozen=True)
class Measurement:
    """The report of `quorate bench`, and the CPU microseconds that each thread has spent on one operation."""

    report: dict[str, Any]
    thread_us: dict[Thread, float]

    @property
    def per_second(self) -> float:
        return float(self.report["operations_per_second"])

    def busiest(self, name: str = "") -> tuple[str, float]:
        """Returns the busiest of the threads whose names start with `name`, and its microseconds."""
        thread = max((it for it in self.thread_us if it.name.startswith(name)), key=self.thread_us.__getitem__)
        return thread.name, self.thread_us[thread]


class EmulatedNodes:
    """A running cluster."""

    def __init__(self, environment: Environment, clock: SlowClock, hosts: list[str]) -> None:
        self.clock = clock
        self.hosts = hosts
        self.pids: list[int] = []
        self.placement = ",".join(f"{host}:2379" for host in hosts[:PLACEMENT_MEMBERS])
        self.program: list[object] = [*clock.launcher, f"QUORATE_PLACEMENT={self.placement}", environment.quorate]

    @property
    def gateways(self) -> dict[str, object]:
        """The generator's flags for etcd's API."""
        return {"target": "etcd", "endpoints": ",".join(f"{host}:{ETCD_PORT}" for host in self.hosts), "connections": 4}

    def command(self, *words: object, **flags: object) -> str:
        return run(*self.program, *words, *to_arguments(**flags))

    def await_command(self, *words: object, **flags: object) -> None:
        """Repeats a command until it succeeds."""
        wait_until(lambda: [self.command(*words, **flags)], f"`quorate {words[0]}` keeps failing", seconds=300)

    def measure(self, **flags: object) -> Measurement:
        before = self._cpu_us()
        report = json.loads(self.command("bench", output="json", warm_up=0, **flags))
        after = self._cpu_us()
        return Measurement(report, {it: (after[it] - before.get(it, 0)) / report["operations"] for it in after})

    @contextmanager
    def measure_meanwhile(self, reports: list[dict[str, Any]], **flags: object) -> Iterator[None]:
        """Runs the generator during the context and until it ends, and appends its report."""
        with spawn(*self.program, "bench", *to_arguments(output="json", warm_up=0, **flags)) as generator:
            yield
            reports.append(json.loads(output_of(generator)))

    def _cpu_us(self) -> dict[Thread, float]:
        times = {}
        for node, pid in enumerate(self.pids):
            for task in Path(f"/proc/{pid}/task").iterdir():
                # A thread may end meanwhile.
                with suppress(OSError):
                    thread = Thread(node, (task / "comm").read_text().strip(), task.name)
                    times[thread] = int((task / "schedstat").read_text().split()[0]) / 1000
        return times


@contextmanager
def start_emulated(
    environment: Environment, count: int, cores: int, flags: Sequence[str], *, gateways: bool = False
) -> Iterator[EmulatedNodes]:
    """Starts nodes on loopback addresses, and waits until they have settled. The clock still has its real speed."""
    network = random.randrange(16, 250)
    with TemporaryDirectory(dir=environment.work) as name, ExitStack() as cleanup:
        directory = Path(name)
        hosts = [f"127.0.{network}.{number + 1}" for number in range(count)]
        nodes = EmulatedNodes(environment, SlowClock(directory, cores), hosts)
        for host in hosts:
            log = cleanup.enter_context((directory / f"{host}.log").open("w"))
            own = to_arguments(
                data=directory / host, advertise=host, join=nodes.placement, etcd_listen=host if gateways else None
            )
            command = [*nodes.clock.launcher, environment.quorate, "start", *own, *flags]
            nodes.pids.append(cleanup.enter_context(spawn(*command, stderr=log)).pid)
        nodes.await_command("init", placement=f"{hosts[0]}:2379")
        nodes.await_command("status", "--wait-settled")
        nodes.command("settings", "set", "hot.split_load=0")
        yield nodes


@contextmanager
def cpu_quotas(nodes: EmulatedNodes, cores: int) -> Iterator[None]:
    """Limits each node to `cores` emulated cores, in a control group of its own. Needs root."""
    version_1 = Path("/sys/fs/cgroup/cpu")
    root = version_1 if version_1.is_dir() else version_1.parent
    # One millisecond of the slowed clock.
    period_us = 1000 * nodes.clock.factor
    quota_us = 1000 * cores
    limits: dict[str, object] = {"cpu.max": f"{quota_us} {period_us}"}
    if version_1.is_dir():
        limits = {"cpu.cfs_period_us": period_us, "cpu.cfs_quota_us": quota_us}
    with ExitStack() as cleanup:
        for pid in nodes.pids:
            group = root / f"quorate-bench-{os.getpid()}-{pid}"
            group.mkdir()
            cleanup.callback(group.rmdir)
            for file, value in limits.items():
                (group / file).write_text(str(value))
            (group / "cgroup.procs").write_text(str(pid))
            cleanup.callback((root / "cgroup.procs").write_text, str(pid))
        yield
