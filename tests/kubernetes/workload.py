"""The demo's objects, and the checks that none of their changes is lost."""

import base64
import collections
import http.client
import itertools
import json
import os
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from api_server import JSON, ApiError, ApiServer
from frontends import LoadBalancer
from harness import TIMEOUT, require

OBJECT_BYTES = 24 * 1024
BULK_OBJECT_BYTES = 512 * 1024
METADATA = f"{JSON};g=meta.k8s.io;v=v1;as=PartialObjectMetadata"

# For each object's name, its changes: the event type, and the resource version if it is known.
History = dict[str, list[tuple[str, int | None]]]


def version(resource: Any) -> int:
    return int(resource["metadata"]["resourceVersion"])


def list_versions(api: ApiServer, path: str, limit: int) -> dict[str, int]:
    """Lists objects in pages, and returns their resource versions by name."""
    listed, token = {}, ""
    while token is not None:
        page = api.call("GET", f"{path}?limit={limit}&continue={token}", accept=f"{METADATA}List")
        listed.update({item["metadata"]["name"]: version(item) for item in page["items"] or ()})
        token = page["metadata"].get("continue")
    return listed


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

    def __init__(self, balancer: LoadBalancer, kind: str) -> None:
        self.balancer, self.kind, self.path = balancer, kind, f"/api/v1/namespaces/demo/{kind}"
        self.written: History = collections.defaultdict(list)
        self.seen: History = collections.defaultdict(list)
        self.latencies: list[float] = []
        self.failures: list[str] = []
        self.stop = threading.Event()
        self._numbers = itertools.count()
        self.position = version(balancer.servers[0].get(self.path))
        self.watcher = in_background(self._watch)
        self.writers = [in_background(self._write) for _ in range(2)]

    def create(self, name: str) -> None:
        body: dict[str, Any] = {"metadata": {"name": name}}
        if self.kind == "events":
            # The API server attaches every Event to a lease.
            body |= {"involvedObject": {"kind": "Secret", "namespace": "demo", "name": name}, "reason": "Written"}
        else:
            body["data"] = {"payload": base64.b64encode(os.urandom(OBJECT_BYTES)).decode()}
        self._change(name, "ADDED", "POST", self.path, body)

    def verify(self) -> str:
        for name in self.written.keys() | self.seen.keys():
            written, seen = self.written[name], self.seen[name]
            matches = (change in (event, (event[0], None)) for change, event in zip(written, seen))
            require(len(written) == len(seen) and all(matches), f"{self.kind}/{name}: wrote {written}, but saw {seen}")
        live = {name: events[-1][1] for name, events in self.seen.items() if events[-1][0] != "DELETED"}
        for api in self.balancer.servers:
            listed = list_versions(api, self.path, 50)
            require(listed == live, f"{self.kind}: the list and the watcher differ in {listed.items() ^ live.items()}")
        return (
            f"{self.kind}: the watcher saw all {len(self.latencies)} changes once and in order; "
            f"paged lists agree on {len(live)} objects; the slowest write took {max(self.latencies):.1f} s"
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
                with self.balancer.route() as api:
                    response = api.call(method, path, body)
                acknowledged = None if method == "DELETE" else version(response)
                break
            except ApiError as error:
                if attempt > 0 and (method, error.status) in (("POST", 409), ("DELETE", 404)):
                    break
                if error.status < 500 or time.monotonic() > started + TIMEOUT:
                    raise
                self.failures.append(f"{method} of {self.kind}/{name}: {error}")
                print(f"  retrying {method} of {self.kind}/{name} after status {error.status}")
                time.sleep(0.2)
        self.written[name].append((event, acknowledged))
        self.latencies.append(time.monotonic() - started)

    def _watch(self) -> None:
        """Never lists again, which would hide a lost event. The API server may close a slow watcher's stream."""
        while True:
            # A restart does not wait for watches, so this one does not count as a request in progress.
            api = self.balancer.choose()
            try:
                self._follow(api)
            except OSError, http.client.HTTPException, ApiError:
                if self.balancer.is_serving(api):
                    raise

    def _follow(self, api: ApiServer) -> None:
        with api.open("GET", f"{self.path}?watch=1&resourceVersion={self.position}") as lines:
            for event in map(json.loads, lines):
                resource = event["object"]
                require(event["type"] != "ERROR", f"the watch of {self.kind} failed: {resource.get('message')}")
                require(version(resource) > self.position, f"version {version(resource)} after {self.position}")
                self.position = version(resource)
                self.seen[resource["metadata"]["name"]].append((event["type"], self.position))


class BulkData:
    """Large Secrets that never change. An API server must list them all before it is ready."""

    PATH = "/api/v1/namespaces/bulk/secrets"

    def __init__(self, balancer: LoadBalancer, mib: int) -> None:
        self._balancer = balancer
        # Unordered names spread the writes over regions.
        names = [os.urandom(8).hex() for _ in range((mib << 20) // BULK_OBJECT_BYTES)]
        with ThreadPoolExecutor(4) as pool:
            self.versions = dict(zip(names, pool.map(self._create, names)))

    def verify(self, api: ApiServer) -> None:
        listed = list_versions(api, self.PATH, 500)
        require(listed == self.versions, f"{len(listed.items() ^ self.versions.items())} large Secrets differ")
        for name in itertools.islice(self.versions, 10):
            require(api.get(f"{self.PATH}/{name}")["data"] == self._data(name), f"Secret {name} has other data")

    def _create(self, name: str) -> int:
        body = {"metadata": {"name": name}, "data": self._data(name)}
        with self._balancer.route() as api:
            return version(api.call("POST", self.PATH, body, METADATA))

    @staticmethod
    def _data(name: str) -> dict[str, str]:
        return {"payload": base64.b64encode(random.Random(name).randbytes(BULK_OBJECT_BYTES)).decode()}
