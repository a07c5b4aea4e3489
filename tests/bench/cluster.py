"""A cluster of real processes on loopback, with default settings and controllable disks and links."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from delay_proxy import delay_proxy

HOST = "127.0.0.1"
START_TIMEOUT_SECONDS = 60


class BenchmarkError(Exception):
    """A benchmark could not run."""


@dataclass(frozen=True)
class Environment:
    """The programs to run, and the directory for their data."""

    quorate: Path
    slow_sync: Path
    work: Path


@dataclass(frozen=True)
class Run:
    """The figures of one `quorate bench` run."""

    operations: int
    per_second: float
    errors: int
    p50_ms: float
    p99_ms: float
    max_ms: float
    cpu_us_per_operation: float

    @staticmethod
    def parse(text: str) -> Run:
        report = json.loads(text)
        p50, p99, longest = (report["latency_us"][name] / 1000 for name in ("p50", "p99", "max"))
        cpu = report["cpu_us_per_operation"]["system"]
        return Run(report["operations"], report["operations_per_second"], report["errors"], p50, p99, longest, cpu)

    def __str__(self) -> str:
        return (
            f"{self.per_second:7.0f} op/s  p50 {self.p50_ms:7.2f}  p99 {self.p99_ms:7.2f}  max {self.max_ms:5.0f} ms"
            f"  CPU {self.cpu_us_per_operation:5.0f} µs/op  {self.errors} errors"
        )


@dataclass(frozen=True)
class Store:
    """A running store."""

    pid: int
    status_port: int
    data: Path
    delay_file: Path

    def delay_syncs(self, millis: float) -> None:
        """Adds this latency to every later sync. The cluster must have `slow_disks`."""
        new = self.delay_file.with_suffix(".new")
        new.write_text(f"{millis}\n")
        new.replace(self.delay_file)

    def metric(self, name: str) -> float:
        """Returns the sum of a metric over all its labels."""
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with without_proxy.open(f"http://{HOST}:{self.status_port}/metrics", timeout=30) as page:
            lines = page.read().decode().splitlines()
        samples = [float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{"))]
        if not samples:
            raise BenchmarkError(f"the store has no metric {name}")
        return sum(samples)

    def written_bytes(self) -> int:
        return self._proc_field("io", "write_bytes")

    def peak_resident_mib(self) -> float:
        return self._proc_field("status", "VmHWM") / 1024

    def disk_bytes(self) -> int:
        # du fails if a compaction deletes a file meanwhile, but still prints the total.
        usage = subprocess.run(["du", "-sk", self.data], capture_output=True, text=True, check=False)
        return int(usage.stdout.split()[0]) * 1024

    def _proc_field(self, file: str, name: str) -> int:
        fields = dict(line.split(":", 1) for line in Path(f"/proc/{self.pid}/{file}").read_text().splitlines())
        return int(fields[name].split()[0])


@dataclass
class Cluster:
    """One placement member and its stores. `start_cluster` creates it."""

    environment: Environment
    directory: Path
    placement: str
    stores: list[Store] = field(default_factory=list)
    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def command(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Runs a client command. Raises an error if a server has exited."""
        done = subprocess.run(
            [self.environment.quorate, *map(str, arguments)],
            env=self._variables() | {"QUORATE_PLACEMENT": self.placement},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        for name, process in self.processes.items():
            if process.poll() is not None:
                log = (self.directory / f"{name}.log").read_text(errors="replace")
                raise BenchmarkError(f"{name} exited with {process.returncode}: {log[-1000:]}")
        return done

    def prepare(self, **flags: object) -> None:
        """Splits, loads or balances, as `quorate bench` does with these flags."""
        done = self.command("bench", *_to_arguments(prepare=True, **flags))
        if done.returncode != 0:
            raise BenchmarkError(done.stderr.strip())

    def bench(self, label: str, **flags: object) -> Run:
        """Runs `quorate bench` with these flags and prints its figures. Failed operations are only counted."""
        pids = ",".join(str(process.pid) for process in self.processes.values())
        done = self.command("bench", *_to_arguments(output="json", pids=pids, **flags))
        if not done.stdout:
            raise BenchmarkError(f"{label}: {done.stderr.strip()}")
        run = Run.parse(done.stdout)
        if run.operations == 0:
            raise BenchmarkError(f"{label}: no operation completed ({run.errors} errors)")
        print(f"  {label:<28} {run}", flush=True)
        return run

    def leader_changes(self) -> float:
        """Returns the leader changes that the stores have seen. Each store counts an election separately."""
        return sum(store.metric("quorate_raft_leader_changes_total") for store in self.stores)

    def spawn(self, name: str, command: Sequence[object], cleanup: ExitStack) -> int:
        """Starts a server, which `cleanup` kills, and returns its pid."""
        with (self.directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                [str(word) for word in command], env=self._variables(), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        self.processes[name] = process
        return process.pid

    def _variables(self) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        return inherited | {"XDG_STATE_HOME": str(self.directory / "state")}


@contextmanager
def start_cluster(
    environment: Environment,
    *,
    stores: int = 3,
    slow_disks: bool = False,
    round_trip_ms: float = 0,
    store_flags: Sequence[str] = (),
) -> Iterator[Cluster]:
    """Starts a cluster and waits until it accepts a write. Kills it and deletes its data afterwards.

    With `round_trip_ms`, the stores are that far from each other and from clients. Placement stays close.
    """
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(TemporaryDirectory(dir=environment.work)))
        cluster = Cluster(environment, directory, f"{HOST}:{_reserve_port(cleanup)}")
        flags = _to_arguments(
            listen=cluster.placement,
            status_address=f"{HOST}:{_reserve_port(cleanup)}",
            data=directory / "placement",
            initial_stores=stores,
            replicas=min(stores, 3),
        )
        cluster.spawn("placement", [environment.quorate, "placement", *flags], cleanup)
        for number in range(1, stores + 1):
            name, port, status_port = f"store-{number}", _reserve_port(cleanup), _reserve_port(cleanup)
            advertised = cleanup.enter_context(delay_proxy(HOST, port, round_trip_ms / 2000)) if round_trip_ms else port
            flags = _to_arguments(
                listen=f"{HOST}:{port}",
                advertise=f"{HOST}:{advertised}",
                status_address=f"{HOST}:{status_port}",
                placement=cluster.placement,
                data=directory / name,
            )
            delay_file = directory / f"{name}.delay"
            launcher = [environment.slow_sync, delay_file] if slow_disks else []
            pid = cluster.spawn(name, [*launcher, environment.quorate, "store", *flags, *store_flags], cleanup)
            cluster.stores.append(Store(pid, status_port, directory / name, delay_file))
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while (write := cluster.command("kv", "put", "ready", "yes")).returncode != 0:
            if time.monotonic() > deadline:
                raise BenchmarkError(f"the cluster accepts no write: {write.stderr.strip()}")
            time.sleep(0.1)
        yield cluster


def _reserve_port(cleanup: ExitStack) -> int:
    """Returns a port that a server can listen on, and that the kernel assigns to no other socket."""
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind((HOST, 0))
    return int(holder.getsockname()[1])


def _to_arguments(**flags: object) -> list[str]:
    """Converts `value_size=8, load=True` to `--value-size=8 --load`."""
    return [f"--{name.replace('_', '-')}{'' if value is True else f'={value}'}" for name, value in flags.items()]
