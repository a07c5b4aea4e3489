"""A real kube-apiserver on loopback, and a client for it."""

import contextlib
import http.client
import json
import secrets
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness import TIMEOUT, run, spawn

JSON = "application/json"


class ApiError(Exception):
    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(f"{status}: {body.decode()}")
        self.status = status


class ApiServer:
    def __init__(self, home: Path, port: int, etcd: str, *flags: str) -> None:
        self._port, self._token = port, secrets.token_hex(16)
        cert, key, server = home / "api.crt", home / "api.key", f"https://127.0.0.1:{port}"
        options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api -days 1"
        run("openssl", *options.split(), "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", cert)
        self._tls = ssl.create_default_context(cafile=cert)
        (home / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        self._log = home / "kube-apiserver.log"
        self._command = (
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={port}",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--cert-dir={home}",
            f"--tls-cert-file={cert}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={home}/tokens.csv",
            f"--service-account-issuer={server}",
            f"--service-account-key-file={cert}",
            f"--service-account-signing-key-file={key}",
            *flags,
        )
        self.start()

    def start(self) -> None:
        self.process = spawn(self._log, *self._command)

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + TIMEOUT
        while True:
            try:
                self.get("/readyz")
                return
            except OSError, ApiError:
                if self.process.poll() is not None or time.monotonic() > deadline:
                    raise
                time.sleep(0.2)

    @contextlib.contextmanager
    def open(self, method: str, path: str, body: Any = None, accept: str = JSON) -> Iterator[http.client.HTTPResponse]:
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else JSON
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind, "Accept": accept}
        connection = http.client.HTTPSConnection("127.0.0.1", self._port, context=self._tls, timeout=TIMEOUT)
        try:
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            if response.status >= 300:
                raise ApiError(response.status, response.read())
            yield response
        finally:
            connection.close()

    def call(self, method: str, path: str, body: Any = None, accept: str = JSON) -> Any:
        with self.open(method, path, body, accept) as response:
            text = response.read()
        return json.loads(text) if text.startswith(b"{") else text

    def get(self, path: str) -> Any:
        return self.call("GET", path)
