"""Runs Kubernetes' API servers on Quorate: see scripts/demo-kubernetes.sh.

Arguments: a directory, the program, and the MiB of Secrets to store.
"""

import json
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from api_server import ApiServer
from frontends import Gateway, LoadBalancer, stop_gracefully
from harness import TIMEOUT, require, run
from workload import BulkData, Workload, version

GATEWAYS = 3
API_SERVERS = 2
API_SERVER_FLAGS = ("--watch-cache-sizes=configmaps#0", "--shutdown-watch-termination-grace-period=2s")
SPLITS_PER_PHASE = 3
CHANGES_PER_PHASE = 500
CHANGES_PER_RESTART = 50


class Demo:
    def __init__(self, home: Path, program: str, cleanup: ExitStack) -> None:
        self.home, self.program, self.cleanup, self.started = home, program, cleanup, time.monotonic()
        self.gateways: list[Gateway] = []
        self.balancer = LoadBalancer([])
        self.workloads: list[Workload] = []

    def play(self, data_mib: int) -> None:
        self.start_servers()
        for namespace in ("demo", "bulk"):
            self.balancer.choose().call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        bulk = BulkData(self.balancer, data_mib)
        self.step(f"stored {data_mib} MiB in {len(bulk.versions)} secrets; {len(self.listing('region'))} regions")
        self.workloads = [Workload(self.balancer, kind) for kind in ("configmaps", "secrets", "events")]
        self.step("writing and watching secrets through the API servers' caches, and configmaps and events without")
        self.grow()
        self.restart_gracefully()
        self.kill_store()
        self.kill_gateway()
        self.grow()
        self.verify()
        for api in self.balancer.servers:
            bulk.verify(api)
        self.step(f"each API server lists all {len(bulk.versions)} large secrets, unchanged")

    def start_servers(self) -> None:
        run(self.program, "up", "--ephemeral")
        for number in range(GATEWAYS):
            self.gateways.append(Gateway(self.program, self.home / f"gateway-{number}.log", self.reserve_port()))
            self.cleanup.callback(kill, self.gateways[-1])
        self.wait_for("the gateways", lambda: all(gateway.is_ready() for gateway in self.gateways))
        endpoints = ",".join(f"http://{gateway.address}" for gateway in self.gateways)
        self.step(f"three stores with 4 MiB regions serve etcd's API at {endpoints}")
        for number in range(API_SERVERS):
            (home := self.home / f"api-{number}").mkdir()
            self.balancer.servers.append(ApiServer(home, self.reserve_port(), endpoints, *API_SERVER_FLAGS))
            self.cleanup.callback(kill, self.balancer.servers[-1])
        for api in self.balancer.servers:
            api.wait_until_ready()
        self.step(f"{API_SERVERS} instances of kube-apiserver {api.get('/version')['gitVersion']} are ready")

    def restart_gracefully(self) -> None:
        earlier = len(self.failures())
        for gateway in self.gateways:
            stop_gracefully(gateway.process)
            self.wait_for_changes()
            gateway.start()
            self.wait_for("a restarted gateway", gateway.is_ready)
            self.wait_for_changes()
            self.step(f"restarted the gateway at {gateway.address}")
        for number, api in enumerate(self.balancer.servers):
            self.balancer.restart(api)
            self.step(f"restarted API server {number}, which is ready again")
            self.wait_for_changes()
        failures = self.failures()
        require(len(failures) == earlier, f"{len(failures) - earlier} writes failed during restarts: {failures}")
        self.step("no write failed during these restarts")

    def kill_gateway(self) -> None:
        gateway = self.gateways[0]
        kill(gateway)
        gateway.start()
        self.wait_for("the killed gateway", gateway.is_ready)
        self.step(f"killed the gateway at {gateway.address} with SIGKILL, and started it again")

    def grow(self) -> None:
        regions, changes = len(self.listing("region")), self.changes()
        self.wait_for("writes", lambda: self.changes() >= changes + CHANGES_PER_PHASE)
        self.wait_for("splits", lambda: len(self.listing("region")) >= regions + SPLITS_PER_PHASE)
        self.step(
            f"{self.changes()} or more changes of each kind; regions split from {regions} to {len(self.listing('region'))}"
        )

    def kill_store(self) -> None:
        victim = max(self.listing("store"), key=lambda store: store["leaders"])
        os.kill(int(self.member_field(f'address = "{victim["address"]}"', "pid")), signal.SIGKILL)
        self.step(f"killed {victim['store']}, the leader of {victim['leaders']} regions, with SIGKILL")

    def verify(self) -> None:
        for workload in self.workloads:
            workload.stop.set()
            for writer in workload.writers:
                writer.result()
            workload.create("last")
        self.wait_for("the last events", lambda: all(workload.seen.get("last") for workload in self.workloads))
        for workload in self.workloads:
            self.step(workload.verify())

    def changes(self) -> int:
        return min(len(workload.latencies) for workload in self.workloads)

    def failures(self) -> list[str]:
        return [failure for workload in self.workloads for failure in workload.failures]

    def wait_for_changes(self) -> None:
        """Waits for further writes, and until the watchers have passed the start of every API server's cache."""
        changes, now = self.changes(), version(self.balancer.choose().get("/api/v1/namespaces/bulk/configmaps"))
        self.wait_for("writes", lambda: self.changes() >= changes + CHANGES_PER_RESTART)
        self.wait_for("events", lambda: all(workload.position > now for workload in self.workloads))

    def reserve_port(self) -> int:
        """Returns a port that a server can listen on, and that no other socket gets while the server restarts."""
        holder = self.cleanup.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return int(holder.getsockname()[1])

    def listing(self, noun: str) -> Any:
        return json.loads(run(self.program, noun, "list", "--timeout", str(TIMEOUT), "-o", "json"))

    def member_field(self, line: str, field: str) -> str:
        """Returns a field of the process whose entry in cluster.toml has the given line."""
        members = Path(os.environ["QUORATE_CLUSTER"], "cluster.toml").read_text().split("[[member]]")
        (member,) = (member for member in members if line in member.splitlines())
        return str(re.findall(rf"^{field} = (.*)$", member, re.MULTILINE)[0]).strip('"')

    def wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            for workload in self.workloads:
                for task in (workload.watcher, *workload.writers):
                    if task.done():
                        task.result()
            require(time.monotonic() < deadline, f"timed out waiting for {what}")
            time.sleep(0.2)

    def step(self, text: str) -> None:
        print(f"{time.monotonic() - self.started:5.1f} s  {text}")


def kill(server: Gateway | ApiServer) -> None:
    server.process.kill()
    server.process.wait()


def main() -> None:
    home = Path(sys.argv[1])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        with ExitStack() as cleanup:
            Demo(home, sys.argv[2], cleanup).play(int(sys.argv[3]))
    except KeyboardInterrupt:
        sys.exit(130)
    except Exception as error:  # noqa: BLE001
        for log in (*home.glob("*.log"), *home.glob("api-*/*.log")):
            lines = log.read_text(errors="replace").splitlines()[-10:]
            print(f"{log.relative_to(home)}:", *lines, sep="\n  ", file=sys.stderr)
        print(f"FAIL: {error}")
        sys.exit(1)
    print("PASS")


if __name__ == "__main__":
    main()
