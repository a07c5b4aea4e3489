"""Three nodes with default settings that also serve etcd's API: one process for each member of etcd."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from cluster import Cluster, Server
from environment import HOST, BenchmarkError, Environment, spawn, to_arguments, wait_until

NODES = 3
# A node takes four consecutive ports, and its gateway gets the next.
PORTS_PER_NODE = 5


@dataclass(frozen=True)
class Nodes(Cluster):
    """A cluster of `quorate start` processes."""

    nodes: list[Server]

    @property
    def servers(self) -> list[Server]:
        return self.nodes

    @property
    def client(self) -> list[object]:
        addresses = ",".join(f"{HOST}:{node.port}" for node in self.nodes)
        return ["env", f"QUORATE_PLACEMENT={addresses}", self.environment.quorate]

    @property
    def endpoints(self) -> list[str]:
        """The addresses of etcd's API."""
        return [_endpoint(node.port) for node in self.nodes]


@contextmanager
def start_nodes(environment: Environment, launcher: Sequence[object]) -> Iterator[Nodes]:
    """Starts the nodes, and waits until they have settled. Kills them and deletes their data afterwards."""
    first = _free_ports(NODES * PORTS_PER_NODE)
    ports = [first + number * PORTS_PER_NODE for number in range(NODES)]
    join = ",".join(f"{HOST}:{port}" for port in ports)
    with TemporaryDirectory(dir=environment.work) as directory, ExitStack() as cleanup:
        cluster = Nodes(environment, environment.quorate, Path(directory), [])
        (cluster.directory / "logs").mkdir()
        for number, port in enumerate(ports):
            data = cluster.directory / f"node-{number}"
            log = cleanup.enter_context((cluster.directory / "logs" / f"{data.name}.log").open("w"))
            flags = to_arguments(data=data, advertise=f"{HOST}:{port}", join=join, etcd_listen=_endpoint(port))
            process = cleanup.enter_context(spawn(*launcher, cluster.program, "start", *flags, stderr=log))
            cluster.nodes.append(Server(process.pid, port, f"{HOST}:{port + 1}", data))

        def found() -> bool:
            cluster.command("init", "--placement", f"{HOST}:{first}")
            return True

        wait_until(found, "the nodes have not started", interval=0.2)
        cluster.command("status", "--wait-settled")
        yield cluster


def _endpoint(port: int) -> str:
    return f"{HOST}:{port + PORTS_PER_NODE - 1}"


def _free_ports(count: int) -> int:
    """Returns the first of some consecutive free ports, below those that the kernel assigns."""
    for first in random.sample(range(24_000, 32_000, count), 20):
        with suppress(OSError), ExitStack() as probes:
            for port in range(first, first + count):
                probes.enter_context(socket.socket()).bind((HOST, port))
            return first
    raise BenchmarkError(f"found no {count} consecutive free ports")
