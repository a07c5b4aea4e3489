"""Takes the Helm chart through the life of a cluster, under checked load. scripts/kubernetes.sh runs it."""

import json
import os
import re
import shlex
import ssl
import sys
import time
import traceback
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from api_server import ApiError
from control_plane import CORE, NAMESPACE, ControlPlane
from harness import TIMEOUT, request, run, say
from kubelet import Kubelet, Pod, use_own_names

CHART = Path(__file__).parents[2] / "scripts/packaging/helm"
MANUAL = Path(__file__).parents[2] / "docs/kubernetes.md"
DOMAIN = f"db.{NAMESPACE}.svc.cluster.local"
REPOSITORY = "/backup/db"
# Longer than a pod with a current name takes to become ready.
STALE_NAME_SECONDS = 10
VALUES = "image=quorate,zoneSpreading=DoNotSchedule,storage.encryptedByProvider=true,extraArgs={--memory-mib=512}"
# Longer than a node that is told to found a cluster waits for the others.
SLOW_VOLUME_SECONDS = 10
VARIANTS = (
    "nodes=3",
    "nodes=1,tls.enabled=false,onePodPerMachine=false,init=false",
    "platformAssignsUser=true,storage.encryptedByProvider=true,backup.repository=s3://bucket/db",
    (
        "backup.repository=s3://bucket/db,backup.envSecret=aws,backup.tlsSecret=reader,backup.extraArgs={--new-window},"
        "storage.className=fast,tls.secret=certs,nodeSelector.disk=ssd,tolerations[0].operator=Exists,"
        "imagePullSecrets[0].name=pull"
    ),
    (
        "gateway.enabled=true,serviceAccount.create=true,serviceAccount.annotations.role=backup,"
        "extraArgs={--labels=disk=ssd},extraEnv[0].name=RUST_LOG,extraEnv[0].value=debug,"
        "extraVolumes[0].name=extra,extraVolumes[0].configMap.name=extra,"
        "extraVolumeMounts[0].name=extra,extraVolumeMounts[0].mountPath=/etc/extra"
    ),
)


def render(values: str, *flags: str) -> str:
    return run("helm", "template", "db", CHART, f"--set=image=quorate,{values}", *flags)


class Rehearsal:
    def __init__(self, home: Path, program: Path) -> None:
        use_own_names(home)
        self.program, self.certs = program, home / "certs"
        self.api = ControlPlane(home)
        self.kubelet = Kubelet(self.api, home, program)
        self.cluster_id = None
        self.former_stores: list[str] = []

    def validate(self) -> None:
        run("helm", "lint", "--strict", CHART, "--set=image=quorate")
        version = run(self.program, "--version").split()[1]
        assert f"appVersion: {version}\n" in (CHART / "Chart.yaml").read_text(), "update Chart.yaml's versions"
        rendered = "".join(render(it) for it in VARIANTS)
        run("kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f-", stdin=rendered)
        assigned = render("platformAssignsUser=true,backup.repository=s3://bucket/db")
        assert not any(it in assigned for it in ("runAsUser", "runAsGroup", "fsGroup:")), "the user is still fixed"
        assert "ENCRYPTED" not in render("extraArgs={--require-encryption}"), "a volume is marked without being asked"
        for nodes, awaited in ((0, 3), (1, 1), (2, 2), (5, 3)):
            job = render(f"nodes={nodes}", "--show-only=templates/init.yaml")
            assert job.count('- "db-') == awaited, f"with {nodes} nodes, the job must wait for {awaited}"
            assert "resources:" not in job, "the job can keep a pod from being scheduled"
        assert "QUORATE_INSECURE" in render("tls.enabled=false") and "QUORATE_INSECURE" not in render("nodes=3")
        self.check_admission()

    def check_admission(self) -> None:
        """Requires that a namespace with a quota, and then with minimums, admits all kinds of pods."""
        minimum = {"type": "Container", "min": {"cpu": "200m", "memory": "256Mi"}}
        run("kubectl", "create", "namespace", "limited")
        run("kubectl", "create", "quota", "compute", "--hard=requests.cpu=9", "--namespace=limited")
        flags = ("--namespace=limited", "--dry-run=server")

        def limit(name: str, item: object) -> None:
            limits = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": name}, "spec": {"limits": [item]}}
            run("kubectl", "create", "--namespace=limited", "-f-", stdin=json.dumps(limits))

        limit("volumes", {"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}})
        assert '"cpu":"0"' in render("nodes=3", "--show-only=templates/init.yaml", *flags), "a quota needs requests"
        limit("containers", minimum)
        assert "requests: {}" in render("nodes=3", "--show-only=templates/init.yaml", *flags), "zero is too little"
        run("kubectl", "delete", "quota", "compute", "--namespace=limited")
        account = '{"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "pods"}}'
        run("kubectl", "create", "--namespace=limited", "-f-", stdin=account)
        values = "serviceAccount.name=pods,backup.repository=s3://bucket/db"
        for name in ("init", "statefulset", "backup"):
            manifest = render(values, f"--show-only=templates/{name}.yaml", *flags)
            owner = json.loads(run("kubectl", "create", "--dry-run=client", "--output=json", "-f-", stdin=manifest))
            spec = owner["spec"]["template"]["spec"]
            spec["volumes"].append({"name": "data", "emptyDir": {}})
            pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
            run("kubectl", "create", *flags, "-f-", stdin=json.dumps(pod))

    def first_start(self) -> None:
        for words in ("ca", f"node tls *.{DOMAIN}", "client admin"):
            run(self.program, "cert", *words.split(), "--dir", self.certs)
        files = [f"--from-file={self.certs / it}" for it in ("ca.crt", "tls.crt", "tls.key")]
        run("kubectl", "create", "secret", "generic", "db-tls", *files)
        # No pod has run yet, so the upgrade must renew the job that founds the cluster.
        run("helm", "install", "db", CHART, "--set", f"{VALUES},nodes=0,nodeSelector.disk=mistyped")
        run("helm", "upgrade", "db", CHART, "--set", VALUES)
        self.await_rollout()
        self.cluster_id = self.healthy_status(3)["cluster_id"]
        assert self.until("the stores are listed", self.zones) == ["a", "b", "c"]
        request("load", self.certs, *(f"db-{index}.{DOMAIN}:2379" for index in range(3)))

    def lose_volume_0(self) -> None:
        self.lose_volume("db-0")

    def lose_volume_2(self) -> None:
        self.lose_volume("db-2")

    def drain(self) -> None:
        """Evicts each pod as soon as the disruption budget allows it."""
        self.kubelet.before_start = lambda: request("settle")
        for name in ("db-1", "db-0", "db-2"):
            self.evict(name)
        self.await_rollout()
        self.kubelet.before_start = lambda: None

    def rolling_update(self) -> None:
        """Requires progress while each pod is gone. The first new pod's name is stale for a while."""
        old = dict(self.kubelet.pods)
        self.kubelet.before_start, self.kubelet.updates_names = lambda: request("settle"), False
        self.upgrade(f"image=quorate:{time.time_ns()}")
        self.until("db-2 is replaced", lambda: self.kubelet.pods["db-2"] is not old["db-2"])
        end, new = time.monotonic() + STALE_NAME_SECONDS, self.kubelet.pods["db-2"]
        self.until("the name is due", lambda: new.is_ready or time.monotonic() > end)
        assert not new.is_ready and not old["db-1"].deleted.is_set(), "a pod that nobody reaches is ready"
        try:
            self.upgrade("image=quorate:next")
            raise AssertionError("an upgrade may restart pods although one is unready")
        except RuntimeError as error:
            assert "only 2 of 3 pods are ready" in str(error), error
        self.kubelet.updates_names = True
        self.await_rollout()
        self.kubelet.before_start = lambda: None
        assert all(self.kubelet.pods[it].address != old[it].address for it in ("db-0", "db-1", "db-2"))

    def scale(self) -> None:
        first = self.kubelet.pods["db-0"]
        self.upgrade("nodes=5")
        self.await_rollout()
        self.healthy_status(5)
        for index in (4, 3):
            first.execute("quorate", "node", "remove", f"db-{index}.{DOMAIN}")
        self.upgrade("nodes=3")
        self.await_rollout()
        run("kubectl", "delete", "pvc", "data-db-3", "data-db-4")
        assert not run("kubectl", "get", "jobs", "--output=name"), "an upgrade has kept or renewed the job"
        assert not first.deleted.is_set(), "scaling has restarted a pod"

    def full_stop(self) -> None:
        for nodes in (0, 3):
            self.upgrade(f"nodes={nodes}")
            self.await_rollout()

    def reinstall(self) -> None:
        """The new job meets an empty first pod, while the volumes of the others are slow to attach."""
        run("helm", "uninstall", "db")
        self.until("the pods are gone", lambda: not self.api.get(f"{CORE}/pods")["items"])
        run("kubectl", "delete", "pvc", "data-db-0")
        self.kubelet.pods.clear()
        self.kubelet.held = {"db-1", "db-2"}
        run("helm", "install", "db", CHART, "--set", VALUES)
        pods = self.kubelet.pods
        (job,) = self.until("the job starts", lambda: [pods[it] for it in pods if it.startswith("db-init")])
        self.until("db-0 runs", lambda: "db-0" in pods and "looking for a cluster" in pods["db-0"].log()[-4000:])
        end = time.monotonic() + SLOW_VOLUME_SECONDS
        self.until("the volumes are due", lambda: time.monotonic() > end)
        last_line = job.log().splitlines()[-1]
        assert last_line.startswith(f"waiting for db-1.{DOMAIN}") and f"db-2.{DOMAIN}" in last_line, last_line
        self.kubelet.held = set()
        self.until("the job finds the cluster", lambda: "already belongs" in job.log())
        self.await_rollout()

    def lose_quorum(self) -> None:
        """Follows the manual after the loss of two volumes."""
        # Once db-2 is gone, db-0 has every acknowledged write, so the recovery may lose none.
        self.kubelet.pods["db-2"].cut_power()
        request("settle")
        self.kubelet.pods["db-1"].cut_power()
        section = MANUAL.read_text().split("## Recover from a lost quorum\n")[1].split("\n## ")[0]
        for line in section.replace(".default.svc", f".{NAMESPACE}.svc").splitlines():
            if line.startswith("kubectl "):
                self.follow(shlex.split(line.split(" #")[0]))
        self.await_rollout()
        request("recovered")

    def follow(self, words: list[str]) -> None:
        """Runs a command of the manual. Repeats one that changes nothing, as the manual allows."""
        if words[1] == "delete":
            old = {name: pod for name, pod in self.kubelet.pods.items() if f"pod/{name}" in words}
            run(*words, "--wait=false")
            self.until("the pods are replaced", lambda: all(self.kubelet.pods[it] is not old[it] for it in old))
            return
        assert words[1] == "exec" and words[3] == "--", words
        pod, command = self.kubelet.pods[words[2]], words[4:]
        if command[0] == "quorate" and not {"apply", "--apply"} & set(command):
            self.until(shlex.join(command), lambda: self.execute_step(pod, command) is not None)
        else:
            self.execute_step(pod, command)

    def execute_step(self, pod: Pod, command: list[str]) -> str:
        """Runs a step of the recovery. As the manual says, `--lost` gains each former store that an error names."""
        words = list(command)
        if "--lost" in words:
            at = words.index("--lost") + 1
            words[at] = ",".join([words[at], *self.former_stores])
        try:
            return pod.execute(*words)
        except RuntimeError as error:
            for store in re.findall(r"another store has the address of (s\d+)", str(error)):
                say(f"{store} was not removed before the loss, and is added to --lost")
                self.former_stores.append(store)
            raise

    def backup(self) -> None:
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.api.call("POST", f"{CORE}/persistentvolumeclaims", {"metadata": {"name": "backup"}, "spec": spec})
        self.upgrade(f"backup.repository={REPOSITORY},backup.claim=backup,backup.extraArgs={{--interval=1s}}")
        pods = self.kubelet.pods.values()
        (pod,) = self.until("the stream starts", lambda: [it for it in pods if it.name.startswith("db-backup")])
        windows = ("quorate", "backup", "list", REPOSITORY, "--windows", "--output=json")
        self.until("the stream has a window", lambda: json.loads(pod.execute(*windows)))
        pod.execute("quorate", "backup", "verify", REPOSITORY)

    def lose_volume(self, name: str) -> None:
        """Replaces a pod and its volume. Once it is ready, the load must survive without another."""
        old = self.kubelet.pods[name]
        old.cut_power()
        run("kubectl", "delete", "--wait=false", f"pvc/data-{name}", f"pod/{name}")
        self.until(f"{name} is ready", lambda: self.kubelet.pods[name] is not old and self.kubelet.pods[name].is_ready)
        self.kubelet.before_start = lambda: request("settle")
        self.evict("db-1")
        self.await_rollout()
        self.kubelet.before_start = lambda: None

    def evict(self, name: str) -> None:
        old = self.kubelet.pods[name]
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        self.until(f"{name} is evicted", lambda: self.api.call("POST", f"{CORE}/pods/{name}/eviction", eviction))
        self.until(f"{name} is replaced", lambda: self.kubelet.pods[name] is not old)

    def upgrade(self, values: str) -> None:
        run("helm", "upgrade", "db", CHART, "--reuse-values", "--set", values)

    def await_rollout(self) -> None:
        def is_done() -> bool:
            found = self.api.get(f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/db")
            status, wanted = found["status"], found["spec"]["replicas"]
            return (
                status.get("observedGeneration") == found["metadata"]["generation"]
                and all(status.get(it, 0) == wanted for it in ("replicas", "readyReplicas", "updatedReplicas"))
                and all(self.kubelet.pods[f"db-{index}"].is_ready for index in range(wanted))
            )

        self.until("all pods are updated and ready", is_done)

    def healthy_status(self, nodes: int) -> Any:
        def status() -> Any:
            found = json.loads(self.kubelet.pods["db-0"].execute("quorate", "status", "--output=json"))
            assert self.cluster_id in (None, found["cluster_id"]), "a second cluster was founded"
            if found["survives_node_failures"] != 1 or sum(it["state"] == "up" for it in found["nodes"]) != nodes:
                raise RuntimeError(found)
            return found

        return self.until("the cluster is healthy", status)

    def zones(self) -> list[str]:
        tls = ssl.create_default_context(cafile=self.certs / "ca.crt")
        tls.verify_flags = ssl.VERIFY_DEFAULT
        tls.load_cert_chain(self.certs / "admin.crt", self.certs / "admin.key")
        url = f"https://db-0.{DOMAIN}:2379/pd/api/v1/stores"
        with urllib.request.urlopen(url, context=tls, timeout=TIMEOUT) as response:
            return sorted(it["store"]["labels"][0]["value"] for it in json.load(response)["stores"])

    def until(self, what: str, condition: Callable[[], Any]) -> Any:
        """Runs the kubelet until `condition` returns a true value, and returns that."""
        deadline, last = time.monotonic() + TIMEOUT, ""
        while time.monotonic() < deadline:
            self.kubelet.sync()
            try:
                if result := condition():
                    return result
            except (RuntimeError, ApiError, OSError) as error:
                last = str(error)
            time.sleep(0.2)
        pods = run("kubectl", "get", "pods,pvc", "--output=wide")
        raise TimeoutError(f"waiting until {what}: {last}\n{pods}")


def main(home: Path, program: Path, steps: list[str]) -> None:
    rehearsal = Rehearsal(home, program)
    rehearsal.validate()
    say("The API server accepts the chart.\n\n| Step | Seconds | Longest gap, SDK | client-go |\n|---|---|---|---|")
    for step in ["first-start", *steps]:
        began = time.monotonic()
        getattr(rehearsal, step.replace("-", "_"))()
        rehearsal.healthy_status(3)
        request("settle")
        say(f"| {step} | {time.monotonic() - began:.0f} | {' | '.join(request('gaps'))} |")
    request("check")


if __name__ == "__main__":
    os.umask(0o022)
    # An ordinary exit would wait for the pods' threads.
    try:
        main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:])
        os._exit(0)
    finally:
        traceback.print_exc()
        os._exit(1)
