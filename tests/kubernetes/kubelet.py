"""Stands in for the kubelets and the DNS server. It knows only the pods' specs, and nothing of Quorate."""

import http.client
import itertools
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from api_server import ApiError
from container import Container
from control_plane import CORE, NAMESPACE, ControlPlane
from harness import request, run, spawn

# Like a kubelet, a probe presents no certificate and verifies none.
PROBE_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
PROBE_TLS.check_hostname, PROBE_TLS.verify_mode = False, ssl.CERT_NONE


class Probe:
    """An HTTP probe. `result` is None until a threshold is first reached."""

    def __init__(self, container: Any, kind: str, address: str) -> None:
        self._spec, self._address = container.get(kind), address
        self._ports = {it["name"]: it["containerPort"] for it in container.get("ports", [])}
        self._due, self._last, self._streak = 0.0, False, 0
        self.result = None if self._spec else True

    def poll(self) -> bool | None:
        if self._spec and time.monotonic() >= self._due:
            self._due = time.monotonic() + self._spec["periodSeconds"]
            passed = self._passes()
            self._last, self._streak = passed, self._streak + 1 if passed == self._last else 1
            if self._streak >= self._spec["successThreshold" if passed else "failureThreshold"]:
                self.result = passed
        return self.result

    def _passes(self) -> bool:
        get, timeout = self._spec["httpGet"], self._spec["timeoutSeconds"]
        port = self._ports[get["port"]]
        assert get["scheme"] == "HTTPS"
        connection = http.client.HTTPSConnection(self._address, port, timeout=timeout, context=PROBE_TLS)
        try:
            connection.request("GET", get["path"])
            return 200 <= connection.getresponse().status < 400
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()


class Pod:
    """One incarnation of a pod, at an address that no other has had."""

    def __init__(self, api: ControlPlane, pod: Any, host: int, home: Path, program: Path) -> None:
        self._api, self._spec, self._host = api, pod["spec"], host
        self.name, self.uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        self._log = home / f"{self.name}.log"
        self._container = Container(api, pod, home / self.uid, program)
        self.address, *enter = request("plug", host)
        self._launcher = enter + self._container.launcher()
        self.deleted, self.is_ready, self.restarts, self._is_lost = threading.Event(), False, 0, False

    def execute(self, *command: str) -> str:
        return run(*self._launcher, *command)

    def log(self) -> str:
        return self._log.read_text()

    def cut_power(self) -> None:
        self._is_lost = True
        request("unplug", self._host)
        self._process.kill()

    def run(self) -> None:
        """Runs the container until the pod is deleted."""
        while not self.deleted.is_set() and not self._is_lost:
            self._process = spawn(self._log, *self._launcher, *self._container.command())
            self._report("Running", is_ready=False)
            self._supervise()
            self._stop()
            if self._process.returncode == 0 and self._spec["restartPolicy"] == "OnFailure":
                self._report("Succeeded", is_ready=False)
                break
            self._report("Running", is_ready=False)
            if not self.deleted.wait(min(2**self.restarts, 10)):
                self.restarts += 1
        self.deleted.wait()
        request("unplug", self._host)
        self._update("DELETE", "", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def _supervise(self) -> None:
        kinds = ("startupProbe", "livenessProbe", "readinessProbe")
        startup, liveness, readiness = (Probe(self._container.spec, it, self.address) for it in kinds)
        while self._process.poll() is None and not self.deleted.wait(0.05):
            if (startup.result or startup.poll()) is None:
                continue
            if not startup.result or liveness.poll() is False:
                return
            if bool(readiness.poll()) != self.is_ready:
                self._report("Running", is_ready=not self.is_ready)

    def _stop(self) -> None:
        self._process.terminate()
        try:
            self._process.wait(self._spec["terminationGracePeriodSeconds"])
        except subprocess.TimeoutExpired as error:
            raise AssertionError(f"{self.name} did not stop within its grace period") from error

    def _report(self, phase: str, is_ready: bool) -> None:
        self.is_ready = is_ready
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        status = {"phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": [ready]}
        self._update("PATCH", "/status", {"metadata": {"uid": self.uid}, "status": status})

    def _update(self, method: str, suffix: str, body: Any) -> None:
        try:
            self._api.call(method, f"{CORE}/pods/{self.name}{suffix}", body)
        except ApiError as error:
            if error.status != 404:
                raise


class Kubelet:
    def __init__(self, api: ControlPlane, home: Path, program: Path) -> None:
        self._api, self._home, self._program = api, home, program
        self._threads, self._hosts = ThreadPoolExecutor(32), itertools.count(1)
        self._running: dict[str, tuple[Pod, Future[None]]] = {}
        self.pods: dict[str, Pod] = {}
        self.before_start: Callable[[], object] = lambda: None
        self.updates_names = True
        # The names of the pods that do not start, as if their volumes were slow to attach.
        self.held: set[str] = set()

    def sync(self) -> None:
        """Starts and stops pods as the API server says, and updates their names."""
        wanted = set()
        for spec in self._api.get(f"{CORE}/pods")["items"]:
            uid = spec["metadata"]["uid"]
            if "deletionTimestamp" not in spec["metadata"]:
                wanted.add(uid)
            if uid not in self._running and "nodeName" in spec["spec"] and spec["metadata"]["name"] not in self.held:
                self.before_start()
                pod = Pod(self._api, spec, next(self._hosts), self._home, self._program)
                self.pods[pod.name], self._running[uid] = pod, (pod, self._threads.submit(pod.run))
        for uid, (pod, thread) in self._running.items():
            if uid not in wanted:
                pod.deleted.set()
            if thread.done():
                thread.result()
        if self.updates_names:
            self._update_names()

    def _update_names(self) -> None:
        lines = []
        for part in self._api.get(f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")["items"]:
            domain = f"{part['metadata']['labels']['kubernetes.io/service-name']}.{NAMESPACE}.svc.cluster.local"
            ready = [it for it in part["endpoints"] or [] if it["conditions"]["ready"]]
            lines += [f"{it['addresses'][0]} {it['hostname']}.{domain}" for it in ready]
        write_hosts(self._home, sorted(lines))


def use_own_names(home: Path) -> None:
    """Makes a file in `home` the only source of host names in this mount namespace."""
    (home / "hosts").touch()
    write_hosts(home, [])
    (home / "nsswitch.conf").write_text("hosts: files\n")
    for name in ("hosts", "nsswitch.conf"):
        request("bind", home / name, f"/etc/{name}")


def write_hosts(home: Path, lines: list[str]) -> None:
    # A mounted file cannot be replaced, and truncating it would hide all names for a moment.
    with (home / "hosts").open("r+") as file:
        file.write("\n".join(["127.0.0.1 localhost", *lines]).ljust(1024, "\n"))
