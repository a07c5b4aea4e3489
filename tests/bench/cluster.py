"""A local cluster with default settings, which `quorate up` starts, and control over its disks and links."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from delay_proxy import delay_proxy
from environment import HOST, BenchmarkError, Environment, run, signal_all, to_arguments, wait_until
from load import Load, Run


@dataclass(frozen=True)
class Server:
    """A running store or placement member."""

    pid: int
    port: int
    status_address: str
    data: Path

    @property
    def delay_file(self) -> Path:
        return self.data.with_suffix(".delay")

    def delay_syncs(self, millis: float) -> None:
        """Adds this latency to every later sync. The cluster must have `slow_disks`."""
        new = self.delay_file.with_suffix(".new")
        new.write_text(f"{millis}\n")
        new.replace(self.delay_file)

    def metric(self, name: str, **labels: str) -> float:
        """Returns the sum of a metric's samples that have these labels."""
        lines = self._page("/metrics").splitlines()
        samples = [line for line in lines if line.startswith((f"{name} ", f"{name}{{"))]
        if not samples:
            raise BenchmarkError(f"the store has no metric {name}")
        wanted = [f'{label}="{value}"' for label, value in labels.items()]
        return sum(float(line.split()[-1]) for line in samples if all(it in line for it in wanted))

    def is_ready(self) -> bool:
        try:
            self._page("/ready?local=1")
        except OSError:
            return False
        return True

    def is_running(self) -> bool:
        try:
            return self._stat()[0] != "Z" or _proc_field(self.pid, "status", "Threads") > 1
        except OSError:
            return False

    def stop(self) -> None:
        os.kill(self.pid, signal.SIGTERM)
        wait_until(lambda: not self.is_running(), f"{self.data.name} does not stop", interval=0.01)

    def cpu_seconds(self) -> float:
        return sum(map(int, self._stat()[11:13])) / os.sysconf("SC_CLK_TCK")

    def resident_bytes(self) -> int:
        return _proc_field(self.pid, "status", "VmRSS") * 1024

    def peak_resident_mib(self) -> float:
        return _proc_field(self.pid, "status", "VmHWM") / 1024

    def disk_bytes(self) -> int:
        # du fails if a compaction deletes a file meanwhile, but still prints the total.
        usage = subprocess.run(["du", "-sk", self.data], capture_output=True, text=True, check=False)
        return int(usage.stdout.split()[0]) * 1024

    def _stat(self) -> list[str]:
        return Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()

    def _page(self, path: str) -> str:
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with without_proxy.open(f"http://{self.status_address}{path}", timeout=30) as page:
            return page.read().decode()


def written_bytes(pid: int) -> int:
    """Returns the bytes that a process has written to disks."""
    return _proc_field(pid, "io", "write_bytes")


def _proc_field(pid: int, file: str, name: str) -> int:
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/{file}").read_text().splitlines())
    return int(fields[name].split()[0])


@dataclass(frozen=True)
class Cluster:
    """A cluster of the binary `program`. Client commands always use this checkout's binary."""

    environment: Environment
    program: Path
    directory: Path

    def up(self, settings: str = "", launcher: Sequence[object] = (), **flags: object) -> str:
        """Starts the servers that are not running, with `settings` as the stores' config file. Returns a summary."""
        # Even an empty file replaces the small regions of a local cluster.
        config = self.directory.with_suffix(".toml")
        config.write_text(settings)
        return run(*launcher, self.program, "up", *to_arguments(data=self.directory, store_config=config, **flags))

    def add_store(self, launcher: Sequence[object] = ()) -> None:
        """Starts another store, and waits until it has joined."""
        run(*launcher, self.program, "store", "add", "--data", self.directory)

    def down(self) -> None:
        if (self.directory / "cluster.toml").exists():
            signal_all(self.pids, signal.SIGCONT)
            command = [self.program, "down", "--force", "--data", self.directory]
            subprocess.run(command, stdout=subprocess.DEVNULL, check=False)

    @property
    def servers(self) -> list[Server]:
        sections = (self.directory / "cluster.toml").read_text().split("[[member]]")
        members = (dict(re.findall(r'^(\w+) = "?([^"\n]*)', section, re.MULTILINE)) for section in sections)
        return [
            Server(
                int(it["pid"]),
                int(it["address"].split(":")[1]),
                it["status_address"],
                self.directory / f"{it['role']}-{it['number']}",
            )
            for it in members
            if "pid" in it
        ]

    @property
    def stores(self) -> list[Server]:
        return [server for server in self.servers if server.data.name.startswith("store")]

    @property
    def pids(self) -> list[int]:
        return [server.pid for server in self.servers]

    @property
    def client(self) -> list[object]:
        """The start of a client command for this cluster."""
        return ["env", f"QUORATE_CLUSTER={self.directory}", self.environment.quorate]

    def command(self, *arguments: object) -> str:
        return run(*self.client, *arguments)

    def load(self, **flags: object) -> Load:
        return Load(self.client, self.pids, flags)

    def prepare(self, **flags: object) -> None:
        self.load().prepare(**flags)

    def bench(self, label: str, **flags: object) -> Run:
        """Measures a load and prints its figures. Failed operations are only counted."""
        result = self.load().measure(may_fail=True, **flags)
        self.check_running()
        if result.operations == 0:
            raise BenchmarkError(f"{label}: no operation completed ({result.errors} errors)")
        print(f"  {label:<28} {result}")
        return result

    def check_running(self) -> None:
        for server in self.servers:
            if not server.is_running():
                log = (self.directory / "logs" / f"{server.data.name}.log").read_text(errors="replace")
                raise BenchmarkError(f"{server.data.name} exited: {log[-1000:]}")

    def leader_changes(self) -> float:
        """Returns the leader changes that the stores have seen. Each store counts an election separately."""
        return sum(store.metric("quorate_raft_leader_changes_total") for store in self.stores)


@contextmanager
def start_cluster(
    environment: Environment,
    settings: str = "",
    *,
    program: Path | None = None,
    launcher: Sequence[object] = (),
    slow_disks: bool = False,
    disk: Sequence[object] = (),
    round_trip_ms: float = 0,
    verbose: bool = False,
    **flags: object,
) -> Iterator[Cluster]:
    """Starts a cluster with these flags of `quorate up`. Stops it and deletes its data afterwards.

    With `round_trip_ms`, the stores are that far from each other and from clients. Placement stays close.
    `disk` is a launcher that runs once for each store, whereas all servers share one `launcher`.
    """
    with TemporaryDirectory(dir=environment.work) as directory, ExitStack() as proxies, ExitStack() as cleanup:
        cluster = Cluster(environment, program or environment.quorate, Path(directory) / "cluster")
        cleanup.callback(cluster.down)
        summary = cluster.up(settings, launcher, ephemeral=True, **flags)
        if verbose:
            sys.stderr.write(summary)
        ports = [store.port for store in cluster.stores]
        if round_trip_ms:
            ports = [proxies.enter_context(delay_proxy(HOST, port, round_trip_ms / 2000)) for port in ports]
        # `quorate up` starts all missing stores alike, so restart each one with its own disk and address.
        # The second pass closes the connections that were opened to an old address, and so bypass a proxy.
        for _ in range(2 if round_trip_ms else 1 if slow_disks or disk else 0):
            for store, port in zip(cluster.stores, ports, strict=True):
                store.stop()
                own = [environment.slow_sync, store.delay_file] if slow_disks else disk or launcher
                advertise = f'advertise = "{HOST}:{port}"\n' if round_trip_ms else ""
                cluster.up(advertise + settings, own, **flags)
                cleanup.callback(store.delay_syncs, 0)
        yield cluster
