"""Builds and starts the etcd that Quorate is compared with, and starts Quorate's gateways."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from cluster import Cluster, Server
from environment import HOST, BenchmarkError, Environment, build_step, run, spawn, to_arguments, wait_until
from load import Load
from nodes import Nodes


class Etcd:
    """An etcd binary: the given one, or one that is built into the cache."""

    def __init__(self, program: Path | None) -> None:
        self.program = program or build_step('build_etcd; echo "$etcd"')
        version = re.search("etcd Version: (.+)", run(self.program, "--version"))
        if not version:
            raise BenchmarkError(f"{self.program} is not an etcd binary that runs on this machine")
        self.label = f"etcd {version[1]}"

    @contextmanager
    def start(self, environment: Environment, launcher: Sequence[object], members: int = 3) -> Iterator[Load]:
        """Starts a cluster, each member under its own launcher. Kills it and deletes its data afterwards."""
        with TemporaryDirectory(dir=environment.work) as directory, ExitStack() as cleanup:
            peers = {f"etcd-{number}": f"http://{_reserve_address(cleanup)}" for number in range(members)}
            clients, pids = [_reserve_address(cleanup) for _ in peers], []
            for (name, peer), client in zip(peers.items(), clients, strict=True):
                flags = to_arguments(
                    name=name,
                    data_dir=Path(directory) / name,
                    listen_client_urls=f"http://{client}",
                    advertise_client_urls=f"http://{client}",
                    listen_peer_urls=peer,
                    initial_advertise_peer_urls=peer,
                    initial_cluster=",".join(map("=".join, peers.items())),
                    quota_backend_bytes=64 << 30,
                    logger="zap",
                    log_level="error",
                )
                log = cleanup.enter_context((environment.work / f"{name}.log").open("w"))
                pids.append(cleanup.enter_context(spawn(*launcher, self.program, *flags, stderr=log)).pid)
            yield _load(environment, clients, pids)


@contextmanager
def start_gateways(cluster: Cluster, count: int) -> Iterator[tuple[Load, list[Server]]]:
    """Serves etcd's API for a cluster, and kills the gateways afterwards. Nodes use their own."""
    if isinstance(cluster, Nodes):
        yield _load(cluster.environment, cluster.endpoints, cluster.pids), cluster.servers
        return
    with ExitStack() as cleanup:
        addresses, gateways = [_reserve_address(cleanup) for _ in range(count)], []
        for number, address in enumerate(addresses):
            name = f"gateway-{number}"
            log = cleanup.enter_context((cluster.directory / "logs" / f"{name}.log").open("a"))
            process = cleanup.enter_context(spawn(*cluster.client, "etcd", "serve", "--listen", address, stderr=log))
            gateways.append(Server(process.pid, int(address.split(":")[1]), address, cluster.directory / name))
        wait_until(lambda: all(gateway.is_ready() for gateway in gateways), "a gateway is not ready", interval=0.02)
        yield _load(cluster.environment, addresses, cluster.pids + [it.pid for it in gateways]), gateways


def split_etcd_keys(cluster: Cluster, keys: int, regions: int) -> None:
    """Spreads the generator's loaded etcd keys evenly over regions, and waits for even leaders."""
    # A gateway stores the key K at the transactional key __etcd/k/K.
    stored = cluster.load(target="transactions", prefix="__etcd/k/key", keys=keys)
    if stored.measure(workload="get", clients=1, ops=10, warm_up=0).report["misses"]:
        raise BenchmarkError("the gateways do not store their keys where the benchmark splits regions")
    stored.prepare(regions=regions, balanced=True)


def _load(environment: Environment, endpoints: list[str], pids: list[int]) -> Load:
    target = {"target": "etcd", "endpoints": ",".join(endpoints), "pids": ",".join(map(str, pids))}
    return Load([environment.quorate], pids, target)


def _reserve_address(cleanup: ExitStack) -> str:
    """Returns an address that a server can listen on, and that the kernel assigns to no other socket."""
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind((HOST, 0))
    return f"{HOST}:{holder.getsockname()[1]}"
