"""Runs Kubernetes' API server on Quorate: see scripts/demo-kubernetes.sh. Arguments: a directory and the program."""

import base64
import collections
import itertools
import json
import os
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from api_server import ApiError, ApiServer
from harness import TIMEOUT, run

OBJECT_BYTES = 24 * 1024
SPLITS_PER_PHASE = 3
CHANGES_PER_PHASE = 500

# For each object's name, its changes: the event type, and the resource version if it is known.
History = dict[str, list[tuple[str, int | None]]]


def require(condition: bool, problem: str) -> None:
    if not condition:
        raise RuntimeError(problem)


def version(resource: Any) -> int:
    return int(resource["metadata"]["resourceVersion"])


def in_background(task: Callable[[], None]) -> Future[None]:
    """Runs a task on a thread that, unlike an executor's, does not delay the exit."""
    future: Future[None] = Future()

    def complete() -> None:
        try:
            task()
            future.set_result(None)
        except Exception as error:  # noqa: BLE001
            future.set_exception(error)

    threading.Thread(target=complete, daemon=True).start()
    return future


class Workload:
    """Two writers and one watcher of a kind of object."""

    def __init__(self, api: ApiServer, kind: str) -> None:
        self.api, self.kind, self.path = api, kind, f"/api/v1/namespaces/demo/{kind}"
        self.written: History = collections.defaultdict(list)
        self.seen: History = collections.defaultdict(list)
        self.latencies: list[float] = []
        self.stop = threading.Event()
        self._numbers = itertools.count()
        self._position = version(api.get(self.path))
        self.watcher = in_background(self._watch)
        self.writers = [in_background(self._write) for _ in range(2)]

    def create(self, name: str) -> None:
        data = {"payload": base64.b64encode(os.urandom(OBJECT_BYTES)).decode()}
        self._change(name, "ADDED", "POST", self.path, {"metadata": {"name": name}, "data": data})

    def verify(self) -> str:
        for name in self.written.keys() | self.seen.keys():
            written, seen = self.written[name], self.seen[name]
            matches = (change in (event, (event[0], None)) for change, event in zip(written, seen))
            require(len(written) == len(seen) and all(matches), f"{self.kind}/{name}: wrote {written}, but saw {seen}")
        listed, token = {}, ""
        while token is not None:
            page = self.api.get(f"{self.path}?limit=50&continue={token}")
            listed.update({item["metadata"]["name"]: version(item) for item in page["items"]})
            token = page["metadata"].get("continue")
        live = {name: events[-1][1] for name, events in self.seen.items() if events[-1][0] != "DELETED"}
        require(listed == live, f"{self.kind}: the list and the watcher differ in {listed.items() ^ live.items()}")
        return (
            f"{self.kind}: the watcher saw all {len(self.latencies)} changes once and in order; "
            f"a paged list agrees on {len(listed)} objects; the slowest write took {max(self.latencies):.1f} s"
        )

    def _write(self) -> None:
        while not self.stop.is_set():
            number = next(self._numbers)
            name = f"object-{number:06}"
            self.create(name)
            self._change(name, "MODIFIED", "PATCH", f"{self.path}/{name}", {"metadata": {"labels": {"updated": "yes"}}})
            if number % 3 == 0:
                self._change(name, "DELETED", "DELETE", f"{self.path}/{name}")

    def _change(self, name: str, event: str, method: str, path: str, body: Any = None) -> None:
        """Makes a change exactly once. Repeating it after an unknown outcome has no further effect."""
        started, acknowledged = time.monotonic(), None
        for attempt in itertools.count():
            try:
                response = self.api.call(method, path, body)
                acknowledged = None if method == "DELETE" else version(response)
                break
            except ApiError as error:
                if attempt > 0 and (method, error.status) in (("POST", 409), ("DELETE", 404)):
                    break
                if error.status < 500 or time.monotonic() > started + TIMEOUT:
                    raise
                print(f"  retrying {method} of {self.kind}/{name} after status {error.status}")
                time.sleep(0.2)
        self.written[name].append((event, acknowledged))
        self.latencies.append(time.monotonic() - started)

    def _watch(self) -> None:
        """Never lists again, which would hide a lost event. The API server may close a slow watcher's stream."""
        while True:
            with self.api.open("GET", f"{self.path}?watch=1&resourceVersion={self._position}") as lines:
                for event in map(json.loads, lines):
                    resource = event["object"]
                    require(event["type"] != "ERROR", f"the watch of {self.kind} failed: {resource.get('message')}")
                    require(version(resource) > self._position, f"version {version(resource)} after {self._position}")
                    self._position = version(resource)
                    self.seen[resource["metadata"]["name"]].append((event["type"], self._position))


class Demo:
    def __init__(self, home: Path, program: str) -> None:
        self.home, self.program, self.started = home, program, time.monotonic()
        self.workloads: list[Workload] = []

    def play(self) -> None:
        run(self.program, "up", "--ephemeral", "--etcd")
        gateway = self.member_field('role = "etcd"', "address")
        self.step(f"three stores with 4 MiB regions serve etcd's API at {gateway}")
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        api = ApiServer(self.home, port, f"http://{gateway}", "--watch-cache-sizes=configmaps#0")
        try:
            api.wait_until_ready()
            self.step(f"kube-apiserver {api.get('/version')['gitVersion']} is ready")
            api.call("POST", "/api/v1/namespaces", {"metadata": {"name": "demo"}})
            self.workloads = [Workload(api, "configmaps"), Workload(api, "secrets")]
            self.step("writing and watching secrets through the API server's cache, and configmaps without it")
            self.grow()
            self.kill_store()
            self.grow()
            self.verify()
        finally:
            api.process.kill()
            api.process.wait()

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


def main() -> None:
    home = Path(sys.argv[1])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        Demo(home, sys.argv[2]).play()
    except KeyboardInterrupt:
        sys.exit(130)
    except Exception as error:  # noqa: BLE001
        for log in (*home.glob("*.log"), *home.glob("*/logs/etcd*.log")):
            print(f"{log.name}:", *log.read_text(errors="replace").splitlines()[-10:], sep="\n  ", file=sys.stderr)
        print(f"FAIL: {error}")
        sys.exit(1)
    print("PASS")


if __name__ == "__main__":
    main()
