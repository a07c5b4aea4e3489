"""A real Kubernetes control plane on loopback, with machines and volumes that exist only as objects."""

import json
import os
from pathlib import Path

from api_server import ApiServer
from harness import spawn

NAMESPACE = "rehearsal"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
ZONE = "topology.kubernetes.io/zone"
PORT = 6443
ETCD = "http://127.0.0.1:12379"
CONTROLLERS = (
    "statefulset,job,deployment,replicaset,disruption,endpointslice,"
    "persistentvolume-binder,pvc-protection,garbagecollector"
)


class ControlPlane(ApiServer):
    def __init__(self, home: Path) -> None:
        urls = [f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}"]
        spawn(home / "etcd.log", "etcd", f"--data-dir={home}/etcd", *urls)
        admission = [
            "--disable-admission-plugins=TaintNodesByCondition",
            "--feature-gates=PodTopologyLabelsAdmission=true",
        ]
        super().__init__(home, PORT, ETCD, *admission)
        self.wait_until_ready()
        self._write_kubeconfig(home)
        restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": restricted}})
        self.call("POST", f"{CORE}/serviceaccounts", {"metadata": {"name": "default"}})
        for index, zone in enumerate("aaaabbcc"):
            name = f"machine-{index}"
            metadata = {"name": name, "labels": {ZONE: zone, "kubernetes.io/hostname": name}}
            status = {"capacity": {"cpu": "16", "memory": "64Gi", "pods": "10"}}
            self.call("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})
        for index in range(16):
            name = f"volume-{index}"
            path = {"path": str(home / name)}
            spec = {"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": path}
            self.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})
        flags = [f"--kubeconfig={os.environ['KUBECONFIG']}", "--secure-port=0", "--leader-elect=false"]
        spawn(home / "kube-scheduler.log", "kube-scheduler", *flags)
        flags += [f"--controllers={CONTROLLERS}", f"--flex-volume-plugin-dir={home}/plugins"]
        spawn(home / "kube-controllers.log", "kube-controller-manager", *flags, "--pvclaimbinder-sync-period=1s")

    def _write_kubeconfig(self, home: Path) -> None:
        cert, server = home / "api.crt", f"https://127.0.0.1:{PORT}"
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
