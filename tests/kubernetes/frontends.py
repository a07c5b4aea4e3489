"""The demo's gateways, and the load balancer in front of its API servers."""

import collections
import contextlib
import http.client
import random
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

from api_server import ApiServer
from harness import TIMEOUT, require, spawn


def stop_gracefully(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    code = process.wait(TIMEOUT)
    require(code == 0, f"{process.args!r} exited with {code} after SIGTERM")


class Gateway:
    """A process that serves etcd's API for the cluster of `quorate up`."""

    def __init__(self, program: str, log: Path, port: int) -> None:
        self._program, self._log, self.address = program, log, f"127.0.0.1:{port}"
        self.start()

    def start(self) -> None:
        self.process = spawn(self._log, self._program, "etcd", "serve", "--listen", self.address)

    def is_ready(self) -> bool:
        require(self.process.poll() is None, f"the gateway at {self.address} has exited")
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=TIMEOUT)) as connection:
            try:
                connection.request("GET", "/readyz")
                return connection.getresponse().status == 200
            except OSError:
                return False


class LoadBalancer:
    """Spreads requests over API servers. It never repeats a request, so clients see every failure."""

    def __init__(self, servers: list[ApiServer]) -> None:
        self.servers = servers
        self._drained: ApiServer | None = None
        self._requests: collections.Counter[ApiServer] = collections.Counter()
        self._changed = threading.Condition()

    def is_serving(self, server: ApiServer) -> bool:
        return server is not self._drained

    def choose(self) -> ApiServer:
        return random.choice([server for server in self.servers if self.is_serving(server)])

    @contextlib.contextmanager
    def route(self) -> Iterator[ApiServer]:
        """Chooses the server for one request, which is in progress until the context ends."""
        with self._changed:
            server = self.choose()
            self._requests[server] += 1
        try:
            yield server
        finally:
            with self._changed:
                self._requests[server] -= 1
                self._changed.notify_all()

    def restart(self, server: ApiServer) -> None:
        """Drains a server, restarts it, and routes to it again once it is ready."""
        with self._changed:
            self._drained = server
            require(self._changed.wait_for(lambda: not self._requests[server], TIMEOUT), "a request does not end")
        stop_gracefully(server.process)
        server.start()
        server.wait_until_ready()
        self._drained = None
