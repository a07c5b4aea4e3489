"""A real Kubernetes control plane on loopback, with machines and volumes that exist only as objects."""

import http.client
import json
import os
import secrets
import ssl
import time
from pathlib import Path
from typing import Any

from harness import TIMEOUT, run, spawn

NAMESPACE = "rehearsal"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
ZONE = "topology.kubernetes.io/zone"
PORT = 6443
ETCD = "http://127.0.0.1:12379"
CONTROLLERS = (
    "statefulset,job,deployment,replicaset,disruption,endpointslice,"
    "persistentvolume-binder,pvc-protection,garbagecollector"
)


class ApiError(Exception):
    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(f"{status}: {body.decode()}")
        self.status = status


class ControlPlane:
    def __init__(self, home: Path) -> None:
        self._token = secrets.token_hex(16)
        self._start_api_server(home)
        restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": restricted}})
        self.call("POST", f"{CORE}/serviceaccounts", {"metadata": {"name": "default"}})
        for index, zone in enumerate("aaaabbcc"):
            name = f"machine-{index}"
            metadata = {"name": name, "labels": {ZONE: zone, "kubernetes.io/hostname": name}}
            status = {"capacity": {"cpu": "16", "memory": "64Gi", "pods": "10"}}
            self.call("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})
        for index in range(12):
            name = f"volume-{index}"
            path = {"path": str(home / name)}
            spec = {"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": path}
            self.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})
        flags = [f"--kubeconfig={os.environ['KUBECONFIG']}", "--secure-port=0", "--leader-elect=false"]
        spawn(home / "kube-scheduler.log", "kube-scheduler", *flags)
        flags += [f"--controllers={CONTROLLERS}", f"--flex-volume-plugin-dir={home}/plugins"]
        spawn(home / "kube-controllers.log", "kube-controller-manager", *flags, "--pvclaimbinder-sync-period=1s")

    def call(self, method: str, path: str, body: Any = None) -> Any:
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        connection = http.client.HTTPSConnection("127.0.0.1", PORT, context=self._tls, timeout=TIMEOUT)
        try:
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read()
        finally:
            connection.close()
        if response.status >= 300:
            raise ApiError(response.status, text)
        return json.loads(text) if text.startswith(b"{") else text

    def get(self, path: str) -> Any:
        return self.call("GET", path)

    def _start_api_server(self, home: Path) -> None:
        cert, key, server = home / "api.crt", home / "api.key", f"https://127.0.0.1:{PORT}"
        options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api -days 1"
        run("openssl", *options.split(), "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", cert)
        self._tls = ssl.create_default_context(cafile=cert)
        (home / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": str(cert)}}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": NAMESPACE}}],
        }
        (home / "kubeconfig").write_text(json.dumps(config))
        os.environ["KUBECONFIG"] = str(home / "kubeconfig")
        urls = [f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}"]
        spawn(home / "etcd.log", "etcd", f"--data-dir={home}/etcd", *urls)
        process = spawn(
            home / "kube-apiserver.log",
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={PORT}",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--cert-dir={home}",
            f"--tls-cert-file={cert}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={home}/tokens.csv",
            f"--service-account-issuer={server}",
            f"--service-account-key-file={cert}",
            f"--service-account-signing-key-file={key}",
            "--disable-admission-plugins=TaintNodesByCondition",
            "--feature-gates=PodTopologyLabelsAdmission=true",
        )
        deadline = time.monotonic() + TIMEOUT
        while True:
            try:
                self.get("/readyz")
                return
            except (OSError, ApiError):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise
                time.sleep(0.2)
